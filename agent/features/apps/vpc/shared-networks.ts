/**
 * Supplies an app with the network of another (`networkOf`), as for the clients of a VPN container: its namespace, /etc/hosts and /etc/resolv.conf.
 *
 * All three are new whenever the other starts. The container therefore names links to them, and is restarted once they have changed. Until then it has
 * no network at all. Podman's own `container:` mode would tie it to one container, which could then never be replaced.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { AgentError } from '../../../base/error.ts'
import type { Grants } from '../host/grants.ts'
import type { Instance } from '../host/instance.ts'
import type { Supplied, Supply } from '../host/supply.ts'
import { type Container, inspect } from '../podman/containers.ts'
import type { GatewayDeps } from './gateway.ts'

/** After a reboot, both start at once. The supervisor tries again later. */
const OWNER_MS_MAX = 60_000
const LOOK_MS = 200

export type SharedNetworksDeps = GatewayDeps & {
  grants: Pick<Grants, 'lapseOf'>
  /** This node's, including those that are being deployed. */
  instances: () => Instance[]
  restart: (instance: Instance, isDue: () => Promise<boolean>) => void
}

export class SharedNetworks implements Supply {
  readonly #deps: SharedNetworksDeps

  constructor(deps: SharedNetworksDeps) {
    this.#deps = deps
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec, signal) => {
    const { container, app } = instance
    if (app.noNetwork) spec.netns = { nsmode: 'none' }
    if (app.networkOf === undefined) return
    const { files } = this.#deps
    const owner = await this.#join(instance, signal)
    const mount = (source: string, destination: string) =>
      spec.mounts.some((one) => one.destination === destination) ||
      spec.mounts.push({ type: 'bind', source, destination, options: ['bind', 'ro'] })
    mount(files.pathOf(container, 'etch'), '/etc/hosts')
    mount(files.pathOf(container, 'etcr'), '/etc/resolv.conf')
    spec.netns = { nsmode: 'path', value: files.pathOf(container, 'net') }
    spec.hostname = app.hostname ?? owner.app.hostname ?? app.networkOf
    spec.use_image_hosts = true
    spec.use_image_resolve_conf = true
    spec.hostadd = undefined
  }

  async beforeStart(instance: Supplied, signal: AbortSignal): Promise<void> {
    if (instance.app.networkOf !== undefined) await this.#join(instance, signal)
  }

  changed({ name }: Supplied): void {
    for (const one of this.#deps.instances()) if (one.app.networkOf === name) this.#follow(one)
  }

  /** The agent may have ended between the two starts. */
  async sweep(): Promise<void> {
    for (const one of this.#deps.instances()) if (one.app.networkOf !== undefined) this.#follow(one)
  }

  #follow(instance: Instance): void {
    const { restart, files } = this.#deps
    restart(instance, async () => {
      const namespace = (await this.#ownerOf(instance.app.networkOf))?.seen.NetworkSettings.SandboxKey
      return namespace !== undefined && namespace !== files.targetOf(instance.assignment.container, 'net')
    })
  }

  /** Waits for the other app to run, and points the links at it. @throws {AgentError} */
  async #join({ name, container, app: { networkOf } }: Supplied, signal: AbortSignal): Promise<Instance> {
    const { files, grants, instances } = this.#deps
    const next = `Both must run on one machine. \`agent ps ${networkOf}\` shows where that is, and how it is doing.`
    for (const untilMs = performance.now() + OWNER_MS_MAX; ; await delay(LOOK_MS, undefined, { signal })) {
      const { owner, seen } = (await this.#ownerOf(networkOf)) ?? {}
      if (owner === undefined || seen === undefined) {
        const isComing = instances().some(({ assignment }) => assignment.name === networkOf && !assignment.ended)
        if (isComing && performance.now() < untilMs) continue
        throw new AgentError('failed', `${name} uses the network of ${networkOf}, which does not run there`, { next })
      }
      if (owner.app.hostNetwork || owner.app.noNetwork || owner.app.networkOf !== undefined)
        throw new AgentError('usage', `${networkOf} has no network of its own for ${name} to use`)
      // The other app may have gained rights since this one was deployed.
      const asked = instances()
        .find(({ assignment }) => assignment.container === container)
        ?.asked()
      const lapse = asked && grants.lapseOf(asked)
      if (lapse !== undefined) throw new AgentError('not-allowed', `${name} cannot start: ${lapse}`)
      const hosts =
        owner.app.vpcs || owner.app.uses ? files.pathOf(owner.assignment.container, 'hosts') : seen.HostsPath
      // Podman makes no such file for an app that mounts its own.
      const mounted = (path: string) => owner.app.binds?.find((one) => one.path === path)?.source ?? '/dev/null'
      files.link(container, 'etch', hosts || mounted('/etc/hosts'))
      files.link(container, 'etcr', seen.ResolvConfPath || mounted('/etc/resolv.conf'))
      files.link(container, 'net', seen.NetworkSettings.SandboxKey)
      return owner
    }
  }

  /** Of several replicas, the first. */
  async #ownerOf(name: string | undefined): Promise<{ owner: Instance; seen: Container } | undefined> {
    const { podman, instances } = this.#deps
    const [owner] = instances()
      .filter(({ assignment, standing }) => assignment.name === name && ['serving', 'starting'].includes(standing))
      .filter(({ supervisor }) => supervisor !== undefined)
      .sort((a, b) => a.assignment.slot - b.assignment.slot)
    const seen = owner && (await inspect(podman, owner.assignment.container))
    return owner && seen?.State.Running ? { owner, seen } : undefined
  }
}
