/** Backups with restic: keeps repositories for members, and lets local clients reach those on any member. */
import { RESTIC_PROTOCOL, STREAMS_PER_MEMBER_MAX } from '../../../protocols/restic/restic.ts'
import { reasonOf } from '../../base/error.ts'
import type { Context } from '../../engine/context.ts'
import type { AdmissionControl } from '../../engine/networks/admission-control.ts'
import { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { sizeText } from '../../engine/state/disk.ts'
import type { Part } from '../../feature.ts'
import type { Loopback } from '../../tools/http/loopback.ts'
import { registerFrontDoor } from './front-door.ts'
import type { ResticConfig } from './keys.ts'
import { Repositories } from './repositories.ts'
import { ResticServer } from './server.ts'

/** For all members of one network together. */
const STREAMS_MAX = 128
/** Above this share of the quota, `agent status` warns. */
const NEARLY_FULL = 0.9

type Deps = { admission: AdmissionControl; networks: RunningNetworks; loopback: Loopback }

export function startRestic(
  { config, state, log }: Context<ResticConfig>,
  { admission, networks, loopback }: Deps,
): Part<ResticConfig> {
  let quotaBytes = config.resticQuotaBytes
  const directory = state.file('restic')
  const repositories = new Repositories(directory)
  const server = new ResticServer({ repositories, quotaBytes: () => quotaBytes, audit: admission.audit, log })
  const recount = () => {
    if (quotaBytes === undefined) return
    repositories.recount().catch((error: unknown) => log.warn({ reason: reasonOf(error) }, 'restic.count_failed'))
  }
  const usage = () => {
    const { usedBytes, hasRefused } = repositories
    if (quotaBytes === undefined || usedBytes === undefined) return []
    const message = `restic repositories take ${sizeText(usedBytes)} of ${sizeText(quotaBytes)} in ${directory}`
    if (hasRefused) return [{ message: `${message}, and a backup did not fit`, isHigh: true }]
    return [{ message, isHigh: usedBytes > quotaBytes * NEARLY_FULL }]
  }
  const next =
    'Raise restic_quota, or run `restic forget` and `restic prune --max-repack-size 0` on the machines that back up here.'

  return {
    http: (app) => registerFrontDoor(app, { networks, loopback, server }),
    async join(network, stack) {
      if (!(network instanceof ClosedNetwork)) return
      const limits = { maxInboundStreams: STREAMS_PER_MEMBER_MAX, maxStreams: STREAMS_MAX }
      await network.scope.handle(RESTIC_PROTOCOL, (stream, peerId) => server.accept(network, stream, peerId), limits)
      stack.defer(() => network.scope.unhandle(RESTIC_PROTOCOL))
    },
    open: recount,
    configure({ resticQuotaBytes }) {
      quotaBytes = resticQuotaBytes
      recount()
    },
    warnings: () => usage().flatMap(({ message, isHigh }) => (isHigh ? [{ code: 'restic.full', message, next }] : [])),
    checks: () =>
      usage().flatMap(({ message, isHigh }) =>
        isHigh ? [] : [{ id: 'restic', name: 'restic', state: 'ok', message }],
      ),
  }
}
