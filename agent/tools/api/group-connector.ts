/**
 * Connects to the service for a user who was added to its group during this login session, so that nobody has to log in again after installing.
 *
 * sg(1) starts a helper with the new group, which connects and passes the sockets back. The command itself keeps its groups, so the files that it
 * creates do not belong to the agent's. This grants nothing new: sg checks the membership.
 */
import { type ChildProcess, spawn, spawnSync } from 'node:child_process'
import type { Socket } from 'node:net'
import { SERVICE_SOCKET } from '../config/paths.ts'

const GROUP = 'undernet'
/** Replies to each message with a connection, or without one if connecting fails. It must not read what is meant for the command, and exits with it. */
const HELPER = `process.on('message', () => {
  const socket = net.connect('${SERVICE_SOCKET}', () => process.send('', socket)).on('error', () => process.send(''))
  socket.pause()
})`

export class GroupConnector {
  readonly #helper: ChildProcess
  /** Connections are interchangeable, so replies need no ids. */
  readonly #waiting: ((socket?: Socket) => void)[] = []

  private constructor() {
    this.#helper = spawn('sg', [GROUP, '-c', 'exec "$NODE" -e "$HELPER"'], {
      env: { PATH: process.env.PATH, NODE: process.execPath, HELPER },
      stdio: ['ignore', 'ignore', 'ignore', 'ipc'],
      // Without a terminal it can neither prompt nor receive Ctrl-C, after which a command may still need to connect.
      detached: true,
    })
    this.#helper.unref()
    this.#helper.on('message', (_message, socket) => {
      this.#waiting.shift()?.(socket as Socket | undefined)
      if (this.#waiting.length === 0) this.#helper.channel?.unref()
    })
    for (const event of ['error', 'disconnect'])
      this.#helper.on(event, () => {
        for (const resolve of this.#waiting.splice(0)) resolve()
      })
  }

  /** Undefined unless the user is a member of the group. */
  static start(): GroupConnector | undefined {
    const { status, stdout } = spawnSync('id', ['-Gn', String(process.getuid?.())], { encoding: 'utf8' })
    return status === 0 && stdout.split(/\s/).includes(GROUP) ? new GroupConnector() : undefined
  }

  /** False if sg is missing or has refused. */
  get isRunning(): boolean {
    return this.#helper.pid !== undefined && this.#helper.connected
  }

  /** Resolves to undefined if the helper cannot connect either. */
  connect(): Promise<Socket | undefined> {
    return new Promise((resolve) => {
      this.#waiting.push(resolve)
      this.#helper.channel?.ref()
      this.#helper.send('')
    })
  }
}
