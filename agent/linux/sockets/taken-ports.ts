/**
 * Ports that another program had when the agent started. Any local user can take a port that systemd does not hold, so the service goes on
 * without it and warns. An agent that a person starts fails instead, since that person sees the error.
 */
import { AgentError } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'

export class TakenPorts {
  readonly warnings: { code: string; message: string; next: string }[] = []
  readonly isTolerated: boolean
  readonly #log: Log

  constructor(isTolerated: boolean, log: Log) {
    this.isTolerated = isTolerated
    this.#log = log
  }

  /** The server, or undefined if the agent goes on without it. `key` configures its port. */
  async unlessTaken<Server>(key: string, port: number, starting: Promise<Server>): Promise<Server | undefined> {
    try {
      return await starting
    } catch (error) {
      if (!(this.isTolerated && error instanceof AgentError && error.code === 'taken')) throw error
      this.note(key, port, error.message)
      return undefined
    }
  }

  note(key: string, port: number, message: string): void {
    this.#log.warn({ key, port, reason: message }, 'ports.taken')
    const restart = this.isTolerated ? 'run `sudo systemctl restart undernet`' : 'restart the agent'
    const next = `Find the program with \`sudo ss -ltunp 'sport = :${port}'\` and stop it, or change \`${key}\` in the configuration. Then ${restart}.`
    this.warnings.push({ code: 'ports.taken', message, next })
  }
}
