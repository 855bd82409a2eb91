/** The dashboard's map of machines. The same list becomes rows when there are too many for the width. */
import { useState } from 'preact/hooks'
import { showMs } from '../../../tools/cli/measures.ts'
import type { MemberView } from '../../network-admin/schemas.ts'
import type { PeerView } from '../../peers/schemas.ts'
import type { ConfinedStatus } from '../../status/schemas.ts'
import type { TransferList } from '../../transfers/schemas.ts'
import { command, Field, Form, NAME_FIELD, showDialog } from '../page/actions.tsx'
import { call, isReadOnly } from '../page/api.tsx'
import { useLive } from '../page/live.tsx'
import { absenceOf, useMembers } from '../page/network.tsx'
import { Button, Card, dotted, Empty, Loading, nameOf } from '../page/parts.tsx'
import { AddMachine } from './add-machine.tsx'
import { Machine } from './machine.tsx'

/** Machines that fit on the map: at full width, and on a phone. */
const MAP_MAX = { wide: 11, narrow: 5 }

/** In percent of the map. */
type Point = { x: number; y: number }

export function Machines({ status, network }: { status: ConfinedStatus; network: string }) {
  const members = useMembers(network) ?? []
  const transfers = useLive<TransferList>('transfers')?.transfers ?? []
  const peers = new Map(status.peers.map((one) => [one.peerId, one]))
  const isOnline = ({ own, state, peerId }: MemberView) =>
    own || peers.has(peerId) || (state === 'here' && absenceOf(status, peerId) !== 'not reached yet')
  const points = new Map(members.map(({ peerId }, nth) => [peerId, pointOf(nth, members.length)]))
  const fit = members.length <= MAP_MAX.narrow ? 'few' : members.length <= MAP_MAX.wide ? 'several' : 'many'
  const lines = members.flatMap(({ peerId }) => {
    const peer = peers.get(peerId)
    const [from, to] = [points.get(peer?.relay?.peerId ?? '') ?? points.get(status.peerId), points.get(peerId)]
    if (peer === undefined || from === undefined || to === undefined) return []
    const flows = transfers.flatMap(({ state, direction, peers }) =>
      state === 'running' && peers.some((one) => one.peerId === peerId && one.bytesPerSecond > 0) ? direction : [],
    )
    const ends = { x1: `${from.x}%`, y1: `${from.y}%`, x2: `${to.x}%`, y2: `${to.y}%` }
    return <line key={peerId} class={`${peer.path} ${flows[0] ?? ''}`} {...ends} />
  })
  const add = (
    <Button kind="main" onClick={() => showDialog('Add a machine', <AddMachine network={network} />)}>
      Add machine
    </Button>
  )
  return (
    <Card title="Machines" tools={!isReadOnly && add}>
      {members.length === 0 && <Loading />}
      <div class={`map ${fit}`}>
        <svg aria-hidden="true">{lines}</svg>
        <ul>
          {members.map((member) => (
            <li
              key={member.peerId}
              style={{ left: `${points.get(member.peerId)?.x}%`, top: `${points.get(member.peerId)?.y}%` }}
            >
              <button
                type="button"
                class={`machine ${member.own ? 'own' : ''}`}
                onClick={() => showDialog(member.name, <Machine network={network} member={member} />)}
              >
                <span class={`dot ${isOnline(member) ? 'good' : 'off'}`} />
                <span class="name">{member.name}</span>
                <span class="note">{wayTo(member, peers.get(member.peerId), status)}</span>
              </button>
            </li>
          ))}
        </ul>
      </div>
    </Card>
  )
}

export function showNewNetwork(): void {
  showDialog('Create a network', <NewNetwork />)
}

export function FirstNetwork() {
  const create = (
    <Button kind="main" onClick={showNewNetwork}>
      Create a network
    </Button>
  )
  return (
    <Card title="Machines" tools={!isReadOnly && create}>
      <Empty>
        This machine is not in a network yet. Create one here, or run `agent join` if another machine already has one.
      </Empty>
    </Card>
  )
}

function NewNetwork() {
  const [name, setName] = useState('home')
  const run = () => call('POST', 'networks', { body: { name } })
  return (
    <Form button="Create" action={{ command: command`network create ${name}`, run, done: `Created ${name}.` }}>
      <p>
        Do this on one machine only. Its members share files, services and volumes, can run and enter containers, and
        trust each other’s Nix builds.
      </p>
      <Field label="Name" value={name} onChange={setName} {...NAME_FIELD} />
    </Form>
  )
}

function wayTo({ own, state, peerId }: MemberView, peer: PeerView | undefined, status: ConfinedStatus): string {
  if (own) return 'this machine'
  if (peer === undefined) return state === 'here' ? 'not connected' : absenceOf(status, peerId)
  return dotted(peer.rttMs !== null && showMs(peer.rttMs), peer.relay ? `via ${nameOf(peer.relay)}` : peer.path)
}

/** Up to three machines form a ring. With more, this machine, the first, is in the middle. */
function pointOf(nth: number, total: number): Point {
  if (total === 1 || (total > 3 && nth === 0)) return { x: 50, y: 50 }
  if (total === 2) return { x: nth === 0 ? 22 : 78, y: 50 }
  if (total === 3) return nth === 0 ? { x: 50, y: 22 } : { x: nth === 1 ? 22 : 78, y: 78 }
  if (total <= MAP_MAX.narrow) return { x: nth % 2 === 1 ? 22 : 78, y: nth <= 2 ? 14 : 86 }
  // Two columns, bowed outwards, leave room for wide labels.
  const [side, row, rows] = [nth % 2 === 1 ? -1 : 1, Math.floor((nth - 1) / 2), Math.ceil((total - 1) / 2)]
  const height = (2 * row) / (rows - 1) - 1
  return { x: 50 + side * (36 - 12 * height ** 2), y: 50 + 41 * height }
}
