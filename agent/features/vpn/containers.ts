/** The VPN as the containers of VPCs use it. */
import { containerDevice } from '../../system/helpers/vpn/container-links.ts'
import type { VpcPlan } from './vpc-plan.ts'
import type { Vpn } from './vpn.ts'

export class VpnContainers {
  readonly #vpn: Pick<Vpn, 'choices' | 'tunnel' | 'net'>
  readonly #plans: Map<string, VpcPlan>

  /** The tunnel reads `plans`. */
  constructor(vpn: Pick<Vpn, 'choices' | 'tunnel' | 'net'>, plans: Map<string, VpcPlan>) {
    this.#vpn = vpn
    this.#plans = plans
  }

  isUp(network: string): boolean {
    return this.#vpn.choices.networks[network] !== undefined
  }

  /** The addresses whose link worked a moment ago. Undefined while the helper has not answered. */
  get working(): readonly string[] | undefined {
    const { tunnel } = this.#vpn
    return tunnel?.fault === undefined ? tunnel?.status?.containers : undefined
  }

  want(network: string, plan: VpcPlan): void {
    this.#plans.set(network, plan)
    void this.#vpn.tunnel?.apply()
  }

  /** Leaves the links as they are. */
  forget(network: string): void {
    this.#plans.delete(network)
  }

  /** Puts the link for a wanted address into the network namespace of a process, where `setUp` must configure it. @throws {AgentError} */
  async attach(address: string, pid: number, setUp: (device: string) => Promise<void>): Promise<void> {
    await this.#vpn.tunnel?.look()
    await this.#vpn.net.attach({ address, pid })
    await setUp(containerDevice(address))
    await this.#vpn.tunnel?.look()
  }
}
