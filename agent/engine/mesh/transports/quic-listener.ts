/** A QUIC port. */

import { networkInterfaces } from 'node:os'
import { type Listener, type ListenerEvents, TypedEventEmitter } from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import type { Place } from '../../../../protocols/reflect/reflect.ts'
import type { QuicFilter } from './quic-filter.ts'
import { disableReceiveOffload } from './quic-sockets.ts'
import type { QuicThread } from './quic-thread.ts'

export type QuicListenerInit = {
  thread: Pick<QuicThread, 'call'>
  filter: Pick<QuicFilter, 'guard'>
  /** Receives the number of each connection. The signal fires when the listener closes. */
  accepted: (connection: number, signal: AbortSignal) => Promise<void>
}

export class QuicListener extends TypedEventEmitter<ListenerEvents> implements Listener {
  readonly #init: QuicListenerInit
  readonly #closing = new AbortController()
  #bound: { server: number; host: string; port: number } | undefined
  #guard: Disposable | undefined

  constructor(init: QuicListenerInit) {
    super()
    this.#init = init
  }

  async listen(address: Multiaddr): Promise<void> {
    const { address: host, port } = endpointOf(address)
    this.#bound = { host, ...(await this.#init.thread.call('listen', host, port)) }
    if (this.#closing.signal.aborted) return await this.close()
    disableReceiveOffload()
    this.#guard = this.#init.filter.guard(this.#bound.port)
    void this.#accept(this.#bound.server)
    this.safeDispatchEvent('listening')
  }

  /** A wildcard expands to the machine's current addresses. */
  getAddrs(): Multiaddr[] {
    if (this.#bound === undefined) return []
    const { host, port } = this.#bound
    const family = host.includes(':') ? 6 : 4
    const at = (address: string) => multiaddr(`/ip${family}/${address}/udp/${port}/quic-v1`)
    if (host !== '0.0.0.0' && host !== '::') return [at(host)]
    const all = Object.values(networkInterfaces()).flatMap((one) => one ?? [])
    return all.filter((one) => one.family === `IPv${family}`).map(({ address }) => at(address))
  }

  updateAnnounceAddrs(): void {
    // Only listeners that serve certificates need them.
  }

  /** Also closes the connections on this port. */
  async close(): Promise<void> {
    const bound = this.#bound
    this.#bound = undefined
    this.#closing.abort()
    if (bound === undefined) return
    // It fails only if the thread has stopped.
    await this.#init.thread.call('unlisten', bound.server).catch(() => undefined)
    this.#guard?.[Symbol.dispose]()
    this.safeDispatchEvent('close')
  }

  async #accept(server: number): Promise<void> {
    const { thread, accepted } = this.#init
    for (;;) {
      const connection = await thread.call('accept', server).catch(() => undefined)
      if (connection === undefined) return
      // A failed upgrade concerns only that peer.
      accepted(connection, this.#closing.signal).catch(() => undefined)
    }
  }
}

/** For an address of the form /ip4/HOST/udp/PORT/quic-v1, or its IPv6 equivalent. */
export function endpointOf(address: Multiaddr): Place {
  const [host, udp] = address.getComponents()
  return { address: host?.value ?? '', port: Number(udp?.value) }
}
