/** The parsers that members reach when they run apps or the VPN. */
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../../../protocols/cbor.ts'
import { decodeApp } from '../../../protocols/run/app.ts'
import { decodeRunReply, decodeRunRequest } from '../../../protocols/run/exchange.ts'
import { instanceIn } from '../../../protocols/run/instance.ts'
import vectors from '../../../protocols/run/vectors.json' with { type: 'json' }
import vpcVectors from '../../../protocols/vpc/vectors.json' with { type: 'json' }
import { decodePortRequest, vpcIn } from '../../../protocols/vpc/vpc.ts'
import { decodeVpnReply, decodeVpnRequest } from '../../../protocols/vpn/exchange.ts'
import { deviceIn, linksIn } from '../../../protocols/vpn/records.ts'
import vpnVectors from '../../../protocols/vpn/vectors.json' with { type: 'json' }
import type { Parser } from './run.ts'

export function appParsers(): Parser[] {
  const seedsOf = (list: { bytes: string }[]) => list.map(({ bytes }) => Buffer.from(bytes, 'hex'))
  const encoded = (...values: unknown[]) => values.map((one) => Buffer.from(encodeCbor(one)))
  const { app, name, slot } = vectors.instance
  const lists = { services: [{ name, port: 80 }], volumes: ['data'], vpcs: [] }
  const instance = {
    app,
    name,
    slot,
    epoch: 1,
    source: 'team/app:1',
    ...lists,
    state: 'healthy',
    since: 1,
    restarts: 0,
  }
  const output = { type: 'output', stream: 'stdout', bytes: new Uint8Array(8) }
  return [
    { name: 'apps', seeds: seedsOf(vectors.apps), parse: (input) => decodeApp(input) },
    { name: 'apps: requests', seeds: seedsOf(vectors.requests), parse: (input) => decodeRunRequest(input) },
    {
      name: 'apps: replies',
      seeds: encoded({ type: 'instance', instance }, output),
      parse: (input) => decodeRunReply(input),
    },
    {
      name: 'apps: instances',
      seeds: encoded(instance),
      parse: (input) => instanceIn({ name: `${name}.${slot}`, body: decodeCbor(input, z.unknown()) }),
    },
    { name: 'VPCs: requests', seeds: seedsOf(vpcVectors.requests), parse: (input) => decodePortRequest(input) },
    {
      name: 'VPCs: records',
      seeds: seedsOf(vpcVectors.bodies),
      parse: (input) => vpcIn({ name: 'lab', body: decodeCbor(input, z.unknown()) }),
    },
    { name: 'VPN: requests', seeds: seedsOf(vpnVectors.requests), parse: (input) => decodeVpnRequest(input) },
    { name: 'VPN: replies', seeds: seedsOf(vpnVectors.replies), parse: (input) => decodeVpnReply(input) },
    {
      name: 'VPN: records',
      seeds: seedsOf([...vpnVectors.devices, ...vpnVectors.links]),
      parse(input) {
        const record = { name: 'vpn', body: decodeCbor(input, z.unknown()) }
        return deviceIn(record) ?? linksIn(record)
      },
    },
  ]
}
