/**
 * Switches forwarding on per device, so that a machine that was no router does not become one for its LAN. A device is recorded on disk first:
 * otherwise the next helper would take its setting for the administrator's, remove its filter and leave it on.
 */
import { readFile, rename, rm, writeFile } from 'node:fs/promises'
import { reasonOf } from '../../../base/error.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { devicesFor } from './routing.ts'
import type { Wanted } from './wanted.ts'

const IPV4 = '/proc/sys/net/ipv4'

export class Forwarding {
  readonly #file: string
  /** The devices that we may have switched on. */
  #ours: readonly string[]

  private constructor(file: string, ours: readonly string[]) {
    this.#file = file
    this.#ours = ours
  }

  static async open(file: string): Promise<Forwarding> {
    const saved = await readFile(file, 'utf8').catch(() => '')
    return new Forwarding(file, saved.split('\n').filter(Boolean))
  }

  /** Leaves out those that someone else has switched on. */
  async neededFor({ offers, guests }: Wanted): Promise<string[]> {
    if (offers.length + guests.length === 0 || (await isRouter())) return []
    const devices = [VPN_DEVICE]
    for (const device of await devicesFor(offers.map(({ to }) => to)))
      if (this.#ours.includes(device) || !(await isOn(settingOf(device)))) devices.push(device)
    return devices
  }

  /** Call once the rules filter these devices. One that cannot be recorded stays off. */
  async start(devices: readonly string[]): Promise<void> {
    const added = devices.filter((device) => !this.#ours.includes(device))
    if (added.length > 0) await this.#record([...this.#ours, ...added])
    for (const device of devices) if (this.#ours.includes(device)) await writeFile(settingOf(device), '1')
  }

  /** Switches ours off, unless another program has made this machine a router meanwhile. */
  async stopExcept(kept: readonly string[]): Promise<void> {
    const stopped = this.#ours.filter((device) => !kept.includes(device))
    if (stopped.length === 0) return
    if (!(await isRouter()))
      for (const device of stopped) await writeFile(settingOf(device), '0').catch(() => undefined)
    await this.#record(this.#ours.filter((device) => kept.includes(device)))
  }

  /** Does not throw, since a full disk must not hold up a revocation. */
  async #record(devices: readonly string[]): Promise<void> {
    try {
      if (devices.length === 0) await rm(this.#file, { force: true })
      else {
        await writeFile(`${this.#file}.new`, devices.join('\n'), { flush: true })
        await rename(`${this.#file}.new`, this.#file)
      }
      this.#ours = devices
    } catch (error) {
      process.stderr.write(`The list of forwarding devices cannot be saved, so none is added: ${reasonOf(error)}\n`)
    }
  }
}

function settingOf(device: string): string {
  return `${IPV4}/conf/${device}/forwarding`
}

function isRouter(): Promise<boolean> {
  return isOn(`${IPV4}/ip_forward`)
}

async function isOn(path: string): Promise<boolean> {
  return (await readFile(path, 'utf8').catch(() => '')).trim() === '1'
}
