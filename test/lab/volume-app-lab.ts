/**
 * Three members of `home` for tests of apps with replicated volumes. `nas` and `pi` have a root helper and a rootless Podman, with different
 * subordinate ids. `laptop` has neither.
 */
import { linkSync, rmSync, symlinkSync } from 'node:fs'
import { driverSocket } from '../../agent/tools/config/paths.ts'
import { startHelper } from '../agent/features/volumes/helper.ts'
import { allSee, invite, joinWith, Lab, type MemberOptions } from '../cluster/members.ts'
import type { RealAgent } from '../support/agents.ts'
import { TestPodman } from '../support/podman.ts'

export type VolumeAppLab = Awaited<ReturnType<typeof openVolumeAppLab>>

/** `env` is for nas and pi. */
export async function openVolumeAppLab(env: Record<string, string> = {}) {
  await using stack = new AsyncDisposableStack()
  const machine = async (firstId: number) => {
    const helper = stack.use(await startHelper({ firstId }))
    return { helper, podman: stack.use(await TestPodman.start(undefined, firstId)) }
  }
  const [nasParts, piParts] = await Promise.all([machine(2_000_000), machine(3_000_000)])
  const lab = stack.use(await Lab.open())
  const laptop = await lab.start({ name: 'laptop', flags: ['--no-open', '--podman', 'off'] })
  const bootstrap = [await laptop.address()]

  const start = async (name: string, { podman, helper }: typeof nasParts) => {
    const flags = ['--no-open', ...podman.flags, '--volume-helper', helper.socket]
    symlinkSync(helper.driverSocket, podman.driverSocket)
    // Stands in for the service's fixed path.
    const share = (agent: RealAgent) => {
      rmSync(helper.agentSocket, { force: true })
      linkSync(driverSocket(agent.socket), helper.agentSocket)
      return agent
    }
    const host = {
      podman,
      agent: share(await lab.start({ name, bootstrap, flags, env })),
      async restartAgent(options: Partial<MemberOptions> = {}) {
        host.agent = share(await lab.restart(host.agent, options))
      },
      async powerOff() {
        await Promise.all([host.agent.end('SIGKILL'), podman.powerOff(), helper.stop()])
      },
      async powerOn() {
        await helper.restart({ reboot: true })
        await podman.powerOn()
        await host.restartAgent({ env: { BOOT_ID: crypto.randomUUID() } })
      },
    }
    return host
  }
  const [nas, pi] = await Promise.all([start('nas', nasParts), start('pi', piParts)])
  await laptop.json('network', 'create', 'home', '--as', 'laptop')
  await joinWith(nas.agent, await invite(laptop, '--name', 'nas'))
  await joinWith(pi.agent, await invite(laptop, '--name', 'pi'))
  await allSee([laptop, nas.agent, pi.agent], ['laptop', 'nas', 'pi'])
  const owned = stack.move()
  return { lab, laptop, nas, pi, [Symbol.asyncDispose]: () => owned.disposeAsync() }
}
