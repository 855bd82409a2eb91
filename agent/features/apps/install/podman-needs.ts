/** What rootless Podman needs from a machine: programs, most of which its package only recommends, and subordinate ids for its user. */
import { type IdRange, idsIn, rangesIn } from '../../../linux/account-files.ts'
import { RUN_USER } from '../../../linux/run-user.ts'

/** Enough for every user and group that an image normally has. */
const IDS = 65_536
/** Where useradd starts. */
const FIRST_ID = 100_000
export const ID_FILES = ['/etc/subuid', '/etc/subgid'] as const

const inBin = (name: string) => ['/usr/bin', '/usr/sbin', '/usr/local/bin'].map((place) => `${place}/${name}`)
const helper = (name: string) =>
  ['/usr/lib', '/usr/libexec', '/usr/local/lib', '/usr/local/libexec'].map((place) => `${place}/podman/${name}`)

/** By Debian's name. Any one of `files` shows that it is installed. Podman 5 replaced two of them. */
const PACKAGES: readonly { name: string; files: string[]; isForOld?: boolean }[] = [
  { name: 'podman', files: inBin('podman') },
  { name: 'uidmap', files: inBin('newuidmap') },
  { name: 'dbus-user-session', files: ['/usr/lib/systemd/user/dbus.socket'] },
  { name: 'netavark', files: helper('netavark') },
  { name: 'aardvark-dns', files: helper('aardvark-dns') },
  { name: 'catatonit', files: [...helper('catatonit'), ...inBin('catatonit')] },
  { name: 'nftables', files: inBin('nft') },
  { name: 'iptables', files: inBin('iptables'), isForOld: true },
  { name: 'slirp4netns', files: inBin('slirp4netns'), isForOld: true },
  { name: 'passt', files: inBin('pasta'), isForOld: false },
]

/** `version` is a text that contains Podman's version, if that is known. Before Podman is installed, the result suits every version. */
export function missingPackages(exists: (path: string) => boolean, version = ''): string[] {
  const [, major] = /(\d+)\.\d/.exec(version) ?? []
  const hasPodman = inBin('podman').some((file) => exists(file))
  const isNeeded = (isForOld: boolean) => (major === undefined ? !hasPodman : isForOld === Number(major) < 5)
  return PACKAGES.filter(({ isForOld }) => isForOld === undefined || isNeeded(isForOld))
    .filter(({ files }) => !files.some((file) => exists(file)))
    .map(({ name }) => name)
}

/** Given the text of one of the ID_FILES, the lowest free range as `first-last`, without any of the `used` ids. Undefined if the user has enough ids. */
export function missingIds(text: string, used: readonly IdRange[] = []): string | undefined {
  const listed = rangesIn(text)
  if (listed.some(({ user, count }) => user === RUN_USER && count >= IDS)) return undefined
  const ranges = [...listed, ...used].sort((one, other) => one.first - other.first)
  let free = FIRST_ID
  for (const { first, count } of ranges) if (first < free + IDS) free = Math.max(free, first + count)
  return `${free}-${free + IDS - 1}`
}

/** Given the texts of /etc/subuid and /etc/passwd, or of their twins for groups: an account's id that our containers can take. */
export function sharedId(subordinate: string, accounts: string, uid: number | undefined): number | undefined {
  const own = rangesIn(subordinate).filter(({ user }) => user === RUN_USER || Number(user) === uid)
  return idsIn(accounts).find((id) => own.some(({ first, count }) => id >= first && id < first + count))
}
