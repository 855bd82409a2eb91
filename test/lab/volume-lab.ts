/** Members of `home` with real root helpers, for tests of volumes. */
import { DatabaseSync } from 'node:sqlite'
import type { NetworkDetail } from '../../agent/features/network-admin/schemas.ts'
import type { VolumeView } from '../../agent/features/volumes/schemas.ts'
import { imageIdOf } from '../../agent/features/volumes/stores.ts'
import { connectDisks } from '../../agent/system/helpers/volumes/client.ts'
import { type Helper, type HelperOptions, startHelper } from '../agent/features/volumes/helper.ts'
import { allSee, invite, joinWith, Lab, type MemberOptions } from '../cluster/members.ts'
import { type RealAgent, until } from '../support/agents.ts'

/** With `helper: false`, the member has no btrfs. */
type Machine = Partial<MemberOptions> & { helper?: HelperOptions | false }

export type VolumeLab<Name extends string> = Awaited<ReturnType<typeof openVolumeLab<Name>>>

/** The first machine manages the network. */
export async function openVolumeLab<Name extends string>(machines: Record<Name, Machine>) {
  await using stack = new AsyncDisposableStack()
  const all = Object.entries(machines) as [Name, Machine][]
  const helpers: Partial<Record<Name, Helper>> = {}
  for (const [name, { helper }] of all) if (helper !== false) helpers[name] = stack.use(await startHelper(helper))
  const lab = stack.use(await Lab.open())
  const started = await Promise.all(
    all.map(async ([name, { helper: _, flags = [], ...options }]) => {
      const socket = helpers[name]?.socket ?? lab.path('absent.sock')
      const own = ['--no-open', '--podman', 'off', '--volume-helper', socket]
      return [name, await lab.start({ name, ...options, flags: [...own, ...flags] })] as const
    }),
  )
  const agents = Object.fromEntries(started) as Record<Name, RealAgent>
  const [first, ...others] = started.map(([, agent]) => agent)
  if (first === undefined) throw new Error('no machines')
  await first.json('network', 'create', 'home', '--as', first.name)
  const [home] = await Promise.all(
    others.map(async (one): Promise<NetworkDetail> => await joinWith(one, await invite(first, '--name', one.name))),
  )
  await allSee([first, ...others], Object.keys(machines))
  const owned = stack.move()

  /** Resolves with the volume once a member's view of it satisfies the condition. */
  async function when(on: Name, name: string, condition: (volume: VolumeView) => unknown): Promise<VolumeView> {
    let seen: VolumeView | undefined
    const found = async () => {
      seen = (await agents[on].client.get<{ volumes: VolumeView[] }>('volumes')).volumes.find(
        (one) => one.name === name,
      )
      return seen !== undefined && Boolean(condition(seen)) && seen
    }
    const what = () => `${on}: ${String(condition)}: ${JSON.stringify(seen)}\n${agents[on].log.slice(-10).join('\n')}`
    return (await until(found, { what })) as VolumeView
  }

  return {
    lab,
    agents,
    helpers,
    when,
    /** Where root finds the files of a volume that is attached on this member. */
    async pathOf(on: Name, name: string): Promise<string> {
      const { id } = await when(on, name, ({ writer }) => writer?.node === on)
      return await connectDisks(helpers[on]?.socket).expose(imageIdOf(home?.id ?? '', `${name}.${id}`), 0)
    },
    async imagesOn(on: Name): Promise<string[]> {
      return (await connectDisks(helpers[on]?.socket).room()).images.map(({ id }) => id)
    },
    async sizesOn(on: Name): Promise<number[]> {
      return (await connectDisks(helpers[on]?.socket).room()).images.map(({ sizeBytes }) => sizeBytes)
    },
    async restart(on: Name, options?: Partial<MemberOptions>): Promise<void> {
      agents[on] = await lab.restart(agents[on], options)
    },
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  }
}

/** Commits a row to the SQLite database in this directory. */
export function commit(directory: string, text: string): void {
  using db = new DatabaseSync(`${directory}/db.sqlite`)
  db.exec('CREATE TABLE IF NOT EXISTS log (text TEXT)')
  db.prepare('INSERT INTO log VALUES (?)').run(text)
}

export function committed(directory: string): unknown[] {
  using db = new DatabaseSync(`${directory}/db.sqlite`, { readOnly: true })
  return db
    .prepare('SELECT text FROM log ORDER BY rowid')
    .all()
    .map(({ text }) => text)
}
