/** The dashboard's services: a day of history for each, a link that opens it, and the reason when it is down. */
import type { ComponentChildren } from 'preact'
import { useState } from 'preact/hooks'
import { SHARED_SERVICE } from '../../../base/reserved-names.ts'
import { showMs, showShortDuration } from '../../../tools/cli/measures.ts'
import type {
  InstanceView,
  PortList,
  ServiceDetail,
  ServiceList,
  ServiceView,
  TraceResult,
} from '../../services/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import type { Uptime } from '../../uptime/schemas.ts'
import { command, confirm, Field, Form, NAME_FIELD, notify, perform, showDialog } from '../page/actions.tsx'
import { at, call, isReadOnly } from '../page/api.tsx'
import { hasArrived, useLive, useLoaded } from '../page/live.tsx'
import {
  ago,
  Button,
  Card,
  Copyable,
  dotted,
  Empty,
  Facts,
  Failure,
  Loading,
  Row,
  Rows,
  Sentence,
  type Tone,
} from '../page/parts.tsx'
import type { Opened } from '../schemas.ts'
import { changePermission } from './permissions.tsx'

type Day = Uptime['services'][number]
type Named = Pick<ServiceView, 'name' | 'network' | 'address'>
type Shown = { service: ServiceView; instances: InstanceView[]; tone: Tone }

const WORST_FIRST: Tone[] = ['bad', 'warn', 'good', 'off']

export function Services({ status, network }: { status: ConfinedStatus; network: string }) {
  const days = useLive<Uptime>('uptime')?.services ?? []
  const shown = shownOf(status)
    .filter(({ service }) => service.network === network)
    .sort((a, b) => WORST_FIRST.indexOf(a.tone) - WORST_FIRST.indexOf(b.tone))
  const offline = useOffline(status).filter((one) => one.network === network)
  const self = { peerId: status.peerId, name: status.networks.find(({ name }) => name === network)?.member?.name ?? '' }
  const dayOf = (name: string) => days.find((one) => one.network === network && one.name === name)
  const offer = <Button onClick={() => showDialog('Offer a service', <Offer network={network} />)}>Offer a port</Button>
  return (
    <Card title="Services" tools={!isReadOnly && offer}>
      {shown.length + offline.length === 0 &&
        (hasArrived('services') && !status.notices.some(({ code }) => code === 'network.checking') ? (
          <Empty>No services yet. Offer a port of this machine, and the others reach it by name.</Empty>
        ) : (
          <Loading />
        ))}
      <Rows>
        {[
          ...offline.map((one) => (
            <Row
              key={one.name}
              tone="bad"
              name={<Title name={one.name} network={network} />}
              note={`${one.node} has been offline for ${showShortDuration(one.seconds)}`}
              tools={
                <Tools day={dayOf(one.name)}>
                  <Button of={one.name} onClick={() => showWhy(one.name, network)}>
                    Why?
                  </Button>
                </Tools>
              }
            />
          )),
          ...shown.map((one) => <Service key={one.service.name} {...one} day={dayOf(one.service.name)} self={self} />),
        ]}
      </Rows>
    </Card>
  )
}

/** Services that no machine offers any more, because it has gone offline. */
function useOffline({ services }: Pick<ConfinedStatus, 'services'>): (Named & { node: string; seconds: number })[] {
  const gone = new Map(useLive<ServiceList>('services')?.offline?.map((one) => [one.address, one]))
  for (const { address } of services) gone.delete(address)
  return [...gone.values()].map((one) => {
    const [name = '', network = ''] = one.address.split('.')
    return { ...one, name, network }
  })
}

function shownOf({ services, instances: all }: Pick<ConfinedStatus, 'services' | 'instances'>): Shown[] {
  return services.map((service) => {
    const instances = all.filter((one) => one.network === service.network && one.service === service.name)
    const isIll = instances.some(({ state }) => state === 'ill')
    const isUp = instances.some(({ state }) => state === 'healthy' || state === 'unknown')
    return { service, instances, tone: isUp ? (isIll ? 'warn' : 'good') : isIll ? 'bad' : 'off' }
  })
}

function Service({
  service,
  instances,
  tone,
  day,
  self,
}: Shown & { day: Day | undefined; self: { peerId: string; name: string } }) {
  const { name, network, address, proto, refusal } = service
  const rtts = instances.flatMap(({ rttMs, own }) => (own ? [] : (rttMs ?? [])))
  const state = {
    good: '',
    warn: 'partly down',
    bad: `down${day?.changedAt ? ` since ${timeOf(day.changedAt)}` : ''}`,
    off: 'drained',
  }[tone]
  const note = dotted(
    state,
    refusal && 'not allowed for this machine',
    instances.map(({ node }) => node).join(', '),
    tone === 'good' && rtts.length > 0 && showMs(Math.min(...rtts)),
    day?.availability != null && `${Math.floor(day.availability * 1_000) / 10}%`,
  )
  const main = refusal ? (
    <Button of={`to use ${name}`} onClick={() => changePermission(network, 'allow', self, `service:connect ${name}`)}>
      Allow me
    </Button>
  ) : tone === 'bad' ? (
    <Button of={name} onClick={() => showWhy(name, network)}>
      Why?
    </Button>
  ) : (
    proto === 'http' &&
    tone !== 'off' &&
    name !== SHARED_SERVICE && (
      <Button of={name} onClick={() => open(address)}>
        Open
      </Button>
    )
  )
  const title = <Title name={name} network={network} />
  return <Row tone={tone} name={title} note={note} tools={<Tools day={day}>{main}</Tools>} />
}

function Tools({ day, children }: { day: Day | undefined; children: ComponentChildren }) {
  return (
    <>
      {day && <Ticks day={day} />}
      {!isReadOnly && <span class="slot">{children}</span>}
    </>
  )
}

function Ticks({ day: { slots, availability } }: { day: Day }) {
  const toneOf = (share: number | null) => (share === null ? '' : share === 1 ? 'good' : share > 0.5 ? 'warn' : 'bad')
  const label =
    availability === null ? 'No history yet' : `Up for ${Math.floor(availability * 100)}% of the last 24 hours`
  return (
    <span class="ticks" role="img" aria-label={label} title={label}>
      {slots.map((share, nth) => (
        <i key={nth} class={toneOf(share)} />
      ))}
    </span>
  )
}

function Title({ name, network }: Omit<Named, 'address'>) {
  if (isReadOnly) return <>{name}</>
  return (
    <Button kind="link" onClick={() => showDialog(name, <Details name={name} network={network} />)}>
      {name}
    </Button>
  )
}

/** Follows the service for as long as it is open. */
function Details({ name, network }: Omit<Named, 'address'>) {
  const status = useLive<ConfinedStatus>('status') ?? { services: [], instances: [] }
  const isIt = (one: Omit<Named, 'address'>) => one.name === name && one.network === network
  const day = useLive<Uptime>('uptime')?.services.find(isIt)
  const [shown, offline] = [shownOf(status).find(({ service }) => isIt(service)), useOffline(status).find(isIt)]
  if (shown !== undefined) return <Offered {...shown} day={day} />
  if (offline === undefined) return <p>No machine offers {name} any more.</p>
  const forget = {
    command: command`service rm ${name} --network ${network}`,
    run: () => call('DELETE', at`services/${name}`, { query: { network } }),
    done: `Forgot ${name}.`,
  }
  return (
    <Form button="Forget" action={forget}>
      <p>
        {name} is down, because {offline.node} is offline. If it is no longer needed, this machine can forget it until{' '}
        {offline.node} offers it again.
      </p>
    </Form>
  )
}

function Offered({ service, instances, day }: Shown & { day: Day | undefined }) {
  const { name, network, address, offer } = service
  const undo = offer?.state === 'draining'
  const drain = () =>
    perform({
      command: command`service drain ${name} --network ${network}` + (undo ? ' --undo' : ''),
      run: () => call('POST', 'services/drain', { body: { name, network, undo } }),
      done: undo ? `${name} takes new connections again.` : `${name} takes no new connections on this machine.`,
    })
  const remove = () =>
    confirm(
      `Stop offering ${name}?`,
      'Its open connections are closed. The application itself keeps running.',
      'Stop offering',
      {
        command: command`service rm ${name} --network ${network}`,
        run: () => call('DELETE', at`services/${name}`, { query: { network } }),
        done: `This machine no longer offers ${name}.`,
      },
    )
  return (
    <>
      <Facts>
        {[
          ['Address', <code key="address">{address}</code>],
          [
            'Machines',
            instances
              .map(({ node, port, state }) => `${node}:${port} (${state === 'ill' ? 'down' : state})`)
              .join(', '),
          ],
          ['Last change', day?.changedAt && ago(day.changedAt)],
          ['Problem', offer?.why ?? offer?.unseen ?? service.refusal?.message],
        ]}
      </Facts>
      <p class="note">To use it on a local port:</p>
      <Copyable>{command`forward ${address}`}</Copyable>
      <div class="buttons">
        <Button onClick={() => showWhy(name, network)}>Trace</Button>
        {offer && <Button onClick={drain}>{undo ? 'Undo drain' : 'Drain'}</Button>}
        {offer && <Button onClick={remove}>Stop offering</Button>}
      </div>
    </>
  )
}

export function showWhy(name: string, network: string): void {
  showDialog(`Connection to ${name}`, <Trace address={`${name}.${network}.internal`} />)
}

function Trace({ address }: { address: string }) {
  const [tries, setTries] = useState(0)
  const { value, error } = useLoaded(
    (signal) => call<TraceResult>('POST', 'trace', { body: { name: address }, signal }),
    [tries],
  )
  const titles = {
    resolve: 'Find it',
    choose: 'Choose a machine',
    rule: 'Check the policy',
    reach: 'Reach the machine',
    open: 'Connect to the application',
  }
  return (
    <>
      {error && <Failure error={error} />}
      {!error && !value && <p>Trying…</p>}
      <ul class="rows wrapping">
        {(error ? undefined : value)?.steps.map(({ step, ok, text }) => (
          <Row
            key={step}
            tone={ok ? 'good' : 'bad'}
            name={`${titles[step]}${ok ? '' : ': failed'}`}
            note={<Sentence>{text}</Sentence>}
          />
        ))}
      </ul>
      <Copyable>{command`trace ${address}`}</Copyable>
      <div class="buttons">
        <Button onClick={() => setTries(tries + 1)}>Try again</Button>
      </div>
    </>
  )
}

function Offer({ network }: { network: string }) {
  const [[name, setName], [port, setPort]] = [useState(''), useState('')]
  const free = useLoaded(() => call<PortList>('GET', 'ports'), []).value?.ports.filter(
    ({ service }) => service === null,
  )
  const action = {
    command: command`service add ${name || 'NAME'} ${port || 'PORT'} --network ${network}`,
    run: () => call<ServiceDetail>('POST', 'services', { body: { name, port: Number(port), network } }),
    done: ({ address, offer, access }: ServiceDetail) => {
      if (offer?.why !== undefined) return `Offered ${address}, but it is down: ${offer.why}.`
      if (access?.allowed.length === 0) return `Offered ${address}, but no other machine may use it yet.`
      return `Members can now reach ${address}.`
    },
  }
  return (
    <Form button="Offer" action={action}>
      <Field label="Name" value={name} onChange={setName} {...NAME_FIELD} />
      <Field
        label="Port"
        value={port}
        onChange={setPort}
        pattern="[0-9]{1,5}"
        hint="The list has the ports that programs on this machine listen on."
        list="ports"
      />
      <datalist id="ports">
        {free?.map((one) => (
          <option key={one.port} value={one.port}>
            a program of {one.user}
          </option>
        ))}
      </datalist>
    </Form>
  )
}

/** The notice has the link too, in case the browser blocks the new tab. The referrer tells the agent that a page of this machine has opened it. */
async function open(address: string): Promise<void> {
  try {
    const { url, isForward } = await call<Opened>('POST', 'dashboard/open', { body: { address } })
    const link = { href: url, target: '_blank', rel: 'noopener', referrerPolicy: 'origin' } as const
    Object.assign(document.createElement('a'), link).click()
    const text = (
      <>
        <a {...link}>{url}</a>
        {isForward && ' works for 12 hours, or until the agent restarts.'}
      </>
    )
    notify({ text, command: command`open ${address}` })
  } catch (error) {
    notify({ error: error as Error })
  }
}

function timeOf(date: string): string {
  const isToday = new Date(date).toDateString() === new Date().toDateString()
  return new Date(date).toLocaleString(
    [],
    isToday ? { timeStyle: 'short' } : { dateStyle: 'short', timeStyle: 'short' },
  )
}
