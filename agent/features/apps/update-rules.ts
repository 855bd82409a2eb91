/** What a deployment must not lose without a yes: the settings of the app that it replaces, and the data that an earlier one has left. */
import type { App } from '../../../protocols/run/app.ts'
import { settingsOf } from '../../../protocols/run/settings.ts'
import { AgentError } from '../../base/error.ts'
import type { DataPlace } from './data-places.ts'
import type { Candidate } from './placement.ts'

/** In the words of `agent run`. Other settings keep the names of the manifest. */
const WORDS: Readonly<Record<string, string>> = {
  variables: 'the variable',
  offers: 'the offered port',
  publishes: 'the published port',
  uses: 'the use of the service',
  vpcs: 'the VPC',
  volumes: 'the mount',
  binds: 'the mount at',
  devices: 'the device',
  command: 'the command',
  entrypoint: '--entrypoint',
  user: '--user',
  directory: '--dir',
  health: '--health',
  restart: '--restart',
  stopSeconds: '--stop-timeout',
  memoryBytes: '--memory',
  milliCpus: '--cpu',
  diskBytes: '--disk',
  gpu: '--gpu',
  privileged: '--privileged',
  openInput: '--interactive',
  terminal: '--tty',
  logBytes: 'the size of the log',
} satisfies Partial<Record<keyof App, string>>

/** For people: those of the present settings that the new app lacks. */
export function droppedBy(app: App, present: readonly string[]): string[] {
  return [...new Set(present).difference(new Set(settingsOf(app)))].map((setting) =>
    setting.replace(/^\w+/, (field) => (Object.hasOwn(WORDS, field) && WORDS[field]) || field),
  )
}

/**
 * `places` are where the app's plain volumes are known to be, and `chosen` the machines that it goes to.
 *
 * @throws {AgentError} `failed` if it would get an empty volume because the machine with that data cannot take it
 */
export function expectData(
  name: string,
  places: readonly (DataPlace & { node: string })[],
  chosen: readonly string[],
  candidates: readonly Candidate[],
): void {
  const candidateOf = (peerId: string) => candidates.find((one) => one.peerId === peerId)
  const isThere = (volume: string) =>
    chosen.some(
      (peerId) =>
        candidateOf(peerId)?.room?.volumes.includes(volume) ||
        places.some((one) => one.peerId === peerId && one.volume === volume),
    )
  const away = places.find(({ peerId, volume }) => candidateOf(peerId)?.room === undefined && !isThere(volume))
  if (away === undefined) return
  const { peerId, node, volume } = away
  const why = candidateOf(peerId)?.refusal?.message ?? 'it does not match the request'
  throw new AgentError(
    'failed',
    `${name} has its data in the volume ${volume} on ${node}, which cannot run it (${why})`,
    {
      next: `Try again when ${node} can. To start with an empty volume instead, choose a machine with --node.`,
    },
  )
}
