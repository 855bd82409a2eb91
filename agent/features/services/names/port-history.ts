/**
 * Remembers the ports that names have asked for, so that a member can neither occupy many local ports by moving a
 * service around, nor take another program's port while that program restarts.
 */
import type { Protocol } from '../../../linux/sockets/kernel-sockets.ts'
import { ServerPorts } from './server-ports.ts'

/** Distinct ports per name and member within the hold time. Allows for an app that picks a new port at each start. */
export const MOVES_MAX = 8

/** A name is bound because a local program looked it up, or because its offers changed. */
export type Cause = 'lookup' | 'change'
type NamedPort = { name: string; protocol: Protocol; port: number }

export class PortHistory {
  readonly #holdMs: number
  readonly #now: () => number
  /** The ports that each member has used for each name, and when each was last needed. */
  readonly #recentPorts = new Map<string, Map<string, number>>()
  /** Ports that another program had. Only a lookup retries one, or a member could announce until that program restarts. */
  readonly #taken = new Map<string, { error: unknown; atMs: number }>()
  readonly #servers: ServerPorts

  constructor(holdMs: number, now: () => number) {
    this.#holdMs = holdMs
    this.#now = now
    this.#servers = new ServerPorts(now)
  }

  /** Records a member's port for a name, unless that would exceed MOVES_MAX. */
  admit(name: string, peerId: string, port: string): boolean {
    const key = `${name} ${peerId}`
    const ports = this.#recentPorts.get(key) ?? new Map<string, number>()
    this.#recentPorts.set(key, ports)
    for (const [one, wantedMs] of ports) if (wantedMs < this.#now() - this.#holdMs) ports.delete(one)
    if (!ports.has(port) && ports.size >= MOVES_MAX) return false
    ports.set(port, this.#now())
    return true
  }

  /** Call before a bind. @throws the error of an earlier bind, while the port is left to the program that had it */
  check(wanted: NamedPort, cause: Cause): void {
    const taken = this.#taken.get(keyOf(wanted))
    if (taken !== undefined && cause === 'change') throw taken.error
    const error = this.#servers.errorAt(wanted.protocol, wanted.port)
    if (error === undefined) return
    this.#taken.set(keyOf(wanted), { error, atMs: this.#now() })
    throw error
  }

  /** Call with the error of a bind that found the port in use. */
  noteTaken(wanted: NamedPort, error: unknown): void {
    this.#taken.set(keyOf(wanted), { error, atMs: this.#now() })
    this.#servers.note(wanted.protocol, wanted.port, error)
  }

  forgetTaken(wanted: NamedPort): void {
    this.#taken.delete(keyOf(wanted))
  }

  sweep(): void {
    const oldestMs = this.#now() - this.#holdMs
    this.#servers.sweep()
    for (const [key, { atMs }] of this.#taken) if (atMs < oldestMs) this.#taken.delete(key)
    for (const [key, ports] of this.#recentPorts)
      if (ports.values().every((wantedMs) => wantedMs < oldestMs)) this.#recentPorts.delete(key)
  }
}

function keyOf({ name, protocol, port }: NamedPort): string {
  return `${name} ${protocol} ${port}`
}
