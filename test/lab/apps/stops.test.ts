/** What a database loses when its machine stops, on machines that boot. `npm run soak -- stops` measures the same over more rounds. */
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { VolumeView } from '../../../agent/features/volumes/schemas.ts'
import { type DatabaseLab, fillDisk, openDatabaseLab, Writer } from '../../machines/database-lab.ts'
import { needs } from '../../support/needs.ts'

/** The first run on a machine installs Debian. */
const SET_UP_MS_MAX = 20 * 60_000

describe('a database with failover', needs('machines', 'namespaces', 'btrfs'), () => {
  let lab: DatabaseLab
  beforeAll(async () => {
    lab = await openDatabaseLab()
  }, SET_UP_MS_MAX)
  afterAll(() => lab?.[Symbol.asyncDispose]())

  test('runs on through a restart of the agent', async () => {
    const { holder } = await lab.ready()
    const server = () => holder.does('pgrep', '-ox', 'postgres')
    const before = await server()
    await holder.does('systemctl', 'restart', 'undernet')
    expect((await lab.ready()).holder.name).toBe(holder.name)
    expect(await server()).toBe(before)
    expect(await holder.does('sh', '-c', 'agent logs pg -t 2>&1')).toMatch(/^[\d:T.-]{29}Z .*ready to accept/m)
  })

  test('loses no commit while its volume grows', async () => {
    const { holder, client } = await lab.ready()
    await using writer = new Writer(client)
    await writer.more()
    const sizeBytes = (await holder.asks<VolumeView>('volume', 'show', 'db')).sizeBytes + 2 ** 26
    await client.does('agent', 'volume', 'set', 'db', '--size', `${sizeBytes / 2 ** 20}MiB`)
    await writer.more()
    expect(await writer.missing()).toBe(0)
    expect(await holder.asks<VolumeView>('volume', 'show', 'db')).toMatchObject({ sizeBytes, goodCopies: 2 })
  })

  test('is handed over at a poweroff with every commit', async () => {
    const { holder, client } = await lab.ready()
    await using writer = new Writer(client)
    await writer.more()
    await holder.powerOff()
    await writer.more()
    expect(await writer.missing()).toBe(0)
    const { node, failover } = await lab.whenApp(client, ({ state }) => state === 'healthy')
    expect(failover).toMatchObject({ from: holder.name, isHandover: true })
    expect(await client.does('agent', 'ps')).toContain(
      `${node} took over because ${holder.name} was going down; it continued with all of db`,
    )
    await holder.boot()
    await lab.ready()
    expect((await holder.asks<VolumeView>('volume', 'show', 'db')).branches).toEqual([])
  })

  test('is handed over before sleep, while other apps stop until the machine wakes, and jobs go on', async () => {
    const { holder, client } = await lab.ready()
    const run = (...flags: string[]) =>
      client.does(
        'agent',
        'run',
        '--image',
        'postgres:1',
        '--node',
        holder.name,
        ...flags,
        '--',
        '/bin/sh',
        '-c',
        'trap exit TERM; sleep 999 & wait',
      )
    const states = () =>
      holder.does('sh', '-c', `agent ps --json | jq -r '.instances[] | select(.name != "pg") | .name + " " + .state'`)
    await run('--name', 'other')
    await run('--name', 'job', '--restart', 'no', '-d')
    await using writer = new Writer(client)
    await writer.more()
    // A container cannot sleep, so this stands in for systemd-suspend.service.
    await holder.does(
      'systemd-run',
      '--unit=asleep',
      '-p',
      'Requires=sleep.target',
      '-p',
      'After=sleep.target',
      'sleep',
      '999',
    )
    await expect.poll(states).toBe('job running\nother waiting')
    await lab.whenApp(client, ({ node, state }) => node !== holder.name && state === 'healthy')
    await writer.more()
    expect(await writer.missing()).toBe(0)
    expect((await client.run('agent', 'move', 'pg', holder.name)).stderr).toContain('agent drain --end')
    await holder.does('systemctl', 'stop', 'asleep')
    await expect.poll(states).toBe('job running\nother running')
    await client.does('agent', 'rm', 'other', 'job')
  })

  test('goes on being copied, saved and moved while the disk is full', async () => {
    const { holder, standby, client } = await lab.ready()
    await using writer = new Writer(client)
    const free = await fillDisk(holder)
    const newest = async () => (await standby.asks<VolumeView>('volume', 'show', 'db')).holders[0]?.takenMs ?? 0
    await writer.more(200)
    await expect.poll(newest).toBeGreaterThan(Date.now())
    expect(await holder.does('agent', 'volume', 'save', 'db')).toBe('Saved db on 2 other machines.')
    await lab.all[0].does('agent', 'move', 'pg', standby.name)
    await writer.more()
    expect(await writer.missing()).toBe(0)
    await free()
    // With a full disk, the old machine may have declined to stand by.
    await lab.deploy()
  })

  test('waits rather than start from a copy that is far behind, until a person accepts the loss', async () => {
    const { holder, client } = await lab.ready()
    await using writer = new Writer(client)
    await holder.does('systemctl', 'mask', '--runtime', '--now', 'undernet-volumes.socket', 'undernet-volumes.service')
    await writer.more(1_000)
    await expect.poll(() => holder.does('agent', 'volume', 'show', 'db', '--json')).toContain('"isTooOld": true')
    await holder.cutPower()
    const { node, why } = await lab.whenApp(client, (one) => one.online && one.state === 'waiting')
    expect(why).toMatch(`far behind what ${holder.name} wrote`)
    expect(why).toMatch(`\`agent volume attach db\` on ${node}`)
    await lab.all.find(({ name }) => name === node)?.does('agent', 'volume', 'attach', 'db')
    await writer.more()
    await holder.boot()
  })

  test('waits for its machine if the standbys were shut down before that, and are back first', async () => {
    const { holder, standby, client } = await lab.ready()
    await using writer = new Writer(holder)
    await writer.more()
    await Promise.all([standby.powerOff(), client.powerOff()])
    await holder.powerOff()
    await Promise.all([standby.boot(), client.boot()])
    await lab.whenApp(client, ({ online, why }) => online && why?.includes('when the standbys were shut down'))
    await holder.boot()
    expect(await writer.missing()).toBe(0)
  })

  test('is handed over with every commit when the package is removed', async () => {
    const { holder, client } = await lab.ready()
    await using writer = new Writer(client)
    await writer.more()
    await holder.does('dpkg', '--remove', 'undernet')
    await writer.more()
    expect(await writer.missing()).toBe(0)
    expect((await lab.whenApp(client, ({ online }) => online)).failover).toMatchObject({ isHandover: true })
  })
})
