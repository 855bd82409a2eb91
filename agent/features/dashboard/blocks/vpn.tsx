/** The dashboard's VPN: each member's address, the path to it, and the routes. */
import { showMs, showSize } from '../../../tools/cli/measures.ts'
import type { PeerView, RouteView, VpnStatus } from '../../vpn/schemas.ts'
import { useLive } from '../page/live.tsx'
import type { BlockProps } from '../page/network.tsx'
import { Card, dotted, Row, Rows, type Tone } from '../page/parts.tsx'

const PATHS: Record<PeerView['path'], [Tone, string]> = {
  direct: ['good', 'direct'],
  punched: ['good', 'direct, through NAT'],
  carried: ['good', 'relayed'],
  mesh: ['warn', 'through the agents (slow)'],
  idle: ['off', 'idle'],
  none: ['bad', 'unreachable'],
}
const ROUTES: Record<RouteView['state'], Tone> = {
  offered: 'good',
  'in use': 'good',
  available: 'off',
  'not allowed': 'warn',
}

export function Vpn({ network }: BlockProps) {
  const status = useLive<VpnStatus>('vpn')
  const up = status?.networks.find((one) => one.network === network)
  if (status === undefined || up === undefined) return null
  const routes = status.routes.filter((one) => one.network === network)
  return (
    <Card title="VPN" tools={<code>{up.address}</code>}>
      <Rows>
        {[
          ...up.peers.map((one) => <Peer key={one.address} peer={one} name={one.name} />),
          ...up.guests.map((one) => <Peer key={one.address} peer={one} name={`${one.name} (guest)`} />),
          ...routes.map(({ to, via, state }) => (
            <Row
              key={to + via}
              tone={ROUTES[state]}
              name={to === 'exit' ? 'Internet' : to}
              note={dotted(`via ${via}`, state)}
            />
          )),
        ]}
      </Rows>
    </Card>
  )
}

function Peer({
  peer: { path, via, rttMs, address, receivedBytes, sentBytes },
  name,
}: {
  peer: PeerView
  name: string
}) {
  const [tone, words] = PATHS[path]
  const note = dotted(
    via.length > 0 ? `${words} by ${via.join(', ')}` : words,
    rttMs !== null && showMs(rttMs),
    address,
  )
  return (
    <Row
      tone={tone}
      name={name}
      note={note}
      tools={<span class="note">{`${showSize(receivedBytes)} in, ${showSize(sentBytes)} out`}</span>}
    />
  )
}
