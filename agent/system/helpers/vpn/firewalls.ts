/** What else filters packets on this machine, and programs that delete our rules along with theirs. */
import { spawn } from 'node:child_process'
import { readdir, readFile } from 'node:fs/promises'
import { createInterface } from 'node:readline'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { TABLE } from './names.ts'
import { attempt, run } from './programs.ts'
import type { Firewall } from './wanted.ts'

const DEVICES = '/proc/sys/net/ipv4/conf'
/** The chains in which ufw, firewalld and Docker keep the user's rules, by hook. */
const CHAIN_NAMES: Record<string, RegExp> = { input: /^\S*input/i, forward: /^(\S*forward|DOCKER-USER)/i }

type Chain = { family: string; table: string; name: string; hook?: string; policy?: string }

export async function listChains(): Promise<Chain[]> {
  const { nftables } = JSON.parse(await run('nft', ['-j', 'list', 'chains'])) as { nftables: { chain?: Chain }[] }
  return nftables.flatMap(({ chain }) => chain ?? [])
}

export async function firewallsAmong(chains: readonly Chain[]): Promise<Firewall[]> {
  const found: Firewall[] = []
  for (const { family, table, name, hook = '', policy } of chains) {
    const names = CHAIN_NAMES[hook]
    if (names === undefined || (policy !== 'drop' && table !== 'firewalld')) continue
    // Routes and exits carry only IPv4.
    if (hook === 'forward' && family === 'ip6') continue
    const { output } = await attempt('nft', ['--terse', 'list', 'table', family, table])
    const own = output.split('\tchain ').filter((text) => text.startsWith(`${name} `) || names.test(text))
    if (own.some((text) => text.includes(VPN_DEVICE))) continue
    found.push({ table: `${family} ${table}`, hook, owner: ownerOf(table, hook, output) })
  }
  return found
}

/** ufw and Docker share a table. Where both are, ufw's rule is enough, and lasts. */
function ownerOf(table: string, hook: string, listing: string): Firewall['owner'] {
  if (table === 'firewalld') return 'firewalld'
  if (/\tchain ufw6?-user-input /.test(listing)) return 'ufw'
  return hook === 'forward' && listing.includes('\tchain DOCKER-USER ') ? 'Docker' : undefined
}

/** A device's mode is the larger of its own and that of `all`: 1 is strict, 2 loose. */
export async function isFilterStrict(): Promise<boolean> {
  const modeOf = (name: string) => readFile(`${DEVICES}/${name}/rp_filter`, 'utf8').then(Number, () => 0)
  const all = await modeOf('all')
  if (all !== 0) return all === 1
  for (const name of await readdir(DEVICES))
    if (!['lo', 'default', VPN_DEVICE].includes(name) && (await modeOf(name)) === 1) return true
  return false
}

/** `nft flush ruleset` opens every port to the members, so it cannot wait for the next check. Our own changes are reported too. */
export function onTableDeleted(listener: () => Promise<void>): void {
  const env = { PATH: process.env.PATH }
  // It ends when its input closes, which is when the helper does. `setpriv --pdeathsig` needs a system call that the unit forbids.
  const script = 'exec 3<&0; (read -r _ <&3; kill $$) >/dev/null & exec nft monitor destroy tables'
  const monitor = spawn('/bin/sh', ['-c', script], { env, stdio: ['pipe', 'pipe', 'ignore'] })
  monitor.on('error', () => undefined)
  monitor.on('exit', () =>
    process.stderr.write('`nft monitor` is not running, so flushed rules return only at the next check\n'),
  )
  createInterface({ input: monitor.stdout }).on('line', (line) => {
    if (line.startsWith(`delete table inet ${TABLE}`)) listener().catch(() => undefined)
  })
}
