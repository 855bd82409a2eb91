/** The VPN's routing rules leave the machine's own in force, except for what it may divert. */

import { execFileSync } from 'node:child_process'
import { expect, test } from 'vitest'
import { VPN_DEVICE } from '../../../agent/base/loopback-names.ts'
import { ROUTE_TABLE } from '../../../agent/system/helpers/vpn/names.ts'
import { ipv4Of } from '../../../protocols/vpn/addresses.ts'
import { needs } from '../../support/needs.ts'

const NODE = 'a'.repeat(64)
const UID = 54_321
/** `corp` stands for another tunnel, with wg-quick's rules. The last route is an intruder's. */
const MACHINE = `link add lan up type veth peer name corp
link set corp up
link add ${VPN_DEVICE} up type veth
address add ${ipv4Of(Buffer.from(NODE, 'hex'))}/32 dev ${VPN_DEVICE}
route add default dev lan
route add 10.0.0.0/8 dev lan
route add 172.16.1.0/24 dev lan
route add default dev corp table 7
rule add table 7
rule add table main suppress_prefixlength 0
rule add to 10.20.0.0/16 table 7
address add 240.1.1.1/32 dev ${VPN_DEVICE}
route add 240.0.0.0/4 dev ${VPN_DEVICE} src 240.1.1.1 table ${ROUTE_TABLE}
`
const LOOKUPS = ['10.20.0.5', `203.0.113.5 uid ${UID}`, '203.0.113.5', '172.16.1.1', '172.16.2.1', '240.0.0.9']
const SUBNETS = ['172.16.0.0/16', '192.0.2.7/32']
const STEPS = [
  [[], 'corp corp corp lan corp vpn'],
  [SUBNETS, 'corp corp corp lan vpn vpn'],
  [SUBNETS, 'corp corp corp lan vpn vpn'],
  [['exit'], 'lan corp vpn lan vpn vpn'],
  [SUBNETS, 'corp corp corp lan vpn vpn'],
  [null, 'corp corp corp lan corp corp'],
] as const

test('other destinations and the agent’s own traffic go as before', needs('root'), () => {
  const script = `
    import { execFileSync } from 'node:child_process'
    import { setRoutes } from '${new URL('../../../agent/system/helpers/vpn/routing.ts', import.meta.url).href}'
    const ip = (input) => execFileSync('ip', ['-batch', '-'], { input, encoding: 'utf8' })
    ip(${JSON.stringify(MACHINE)})
    for (const [uses] of ${JSON.stringify(STEPS)}) {
      await setRoutes(uses ? { node: '${NODE}', uses } : undefined, ${UID})
      if (ip('route get 240.0.0.9').includes('${VPN_DEVICE} table ${ROUTE_TABLE} src 240.1.1.1')) console.log('outdated source')
      if (ip('route get 255.255.255.255\\nroute get 224.0.0.251').includes('${VPN_DEVICE}')) console.log('broadcasts diverted')
      console.log(${JSON.stringify(LOOKUPS)}.map((to) => /dev (\\S+)/.exec(ip('route get ' + to))[1]).join(' '))
    }
    console.log(ip('rule show').match(/^5.*/gm) ?? 'no rules left')`
  const said = execFileSync('unshare', ['--net', process.execPath, '--input-type=module'], { input: script })
  const lines = said.toString().replaceAll(VPN_DEVICE, 'vpn').trim().split('\n')
  expect(lines).toEqual([...STEPS.map(([, devices]) => devices), 'no rules left'])
})
