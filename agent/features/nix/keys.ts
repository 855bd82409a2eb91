/** Configuration keys for the Nix binary cache. */
import {
  httpUrl,
  integer,
  type KeyTable,
  type Kind,
  list,
  quoted,
  quotedOption,
  secretPath,
  text,
  URL_PATTERN,
  type ValuesOf,
} from '../../tools/config/values.ts'

/** A closure record holds at most this many signatures per path. */
const SIGNATURES_MAX = 8
const BASE64_KEY_LENGTH = 44
const KEY_PATTERN = /^[^\s:]+:[0-9A-Za-z+/]+=*$/
const STORE_NAME_PATTERN = /^!?[0-9a-zA-Z+._?=*-]{1,211}$/
export const CACHE_NIXOS_ORG = 'cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY='

/**
 * Names that look like secrets, matched as whole words because many packages depend on `libsecret`. Derivations are private too: they contain
 * the whole build environment, and their outputs can be used without them.
 */
export const PRIVATE_PATHS = [
  '*.drv',
  ...['secret', 'secrets', 'password', 'passwords', 'token', 'tokens', 'private-key', 'credentials'].flatMap((word) => [
    word,
    `${word}-*`,
    `${word}.*`,
    `*-${word}`,
    `*-${word}-*`,
    `*-${word}.*`,
  ]),
  '*.key',
  '*.pem',
  '*.env',
  '*.netrc',
  'netrc',
  'id_rsa*',
  'id_ecdsa*',
  'id_ed25519*',
]

/** Nix's public key: a name, a colon, 32 bytes in base64. */
export const publicKey: Kind<string> = {
  form: { is: 'text', what: 'a public key as in nix.conf, name:base64', pattern: KEY_PATTERN },
  read(raw) {
    const [, base64] = /^[^\s:]+:([0-9A-Za-z+/]+=*)$/.exec(String(raw)) ?? []
    if (base64?.length === BASE64_KEY_LENGTH && Buffer.from(base64, 'base64').byteLength === 32) return raw as string
    throw new Error(`must be a public key as in nix.conf, name:base64, not ${quoted(raw)}`)
  },
  show: (value) => value,
}

/** A glob (`*`, `?`) for the part of a store path after the hash. A leading `!` makes it an exception. */
const namePattern: Kind<string> = {
  form: { is: 'text', what: 'the name of a store path without its hash, like *-secrets', pattern: STORE_NAME_PATTERN },
  read(raw) {
    if (STORE_NAME_PATTERN.test(String(raw))) return raw as string
    throw new Error(`must be the name of a store path without its hash, like *-secrets, not ${quoted(raw)}`)
  },
  show: (value) => value,
}

/** A binary cache URL; `?network=NAME` selects where its paths are shared. Passwords are refused because URLs get displayed. */
const upstream: Kind<string> = {
  form: { is: 'text', what: 'the URL of a binary cache', pattern: URL_PATTERN },
  read(raw) {
    const url = httpUrl(raw)
    if (url === undefined || url.hash !== '')
      throw new Error('must be the URL of a binary cache, like https://cache.example.org')
    if (url.username !== '' || url.password !== '')
      throw new Error('must not have a password in its URL; use netrc_file')
    const other = [...url.searchParams.keys()].find((name) => name !== 'network')
    if (other !== undefined) throw new Error(`accepts only ?network=NAME, not ${quotedOption(other)}`)
    return raw as string
  },
  show: (value) => value,
}

export const NIX_KEYS = {
  trusted_keys: {
    field: 'trustedKeys',
    kind: list(publicKey),
    byDefault: () => [CACHE_NIXOS_ORG],
    reloads: true,
    help: 'Nix public key whose signatures are trusted',
  },
  trusted_networks: {
    field: 'trustedNetworks',
    kind: list(text(/^[0-9a-f]{64}$/, 'a network’s whole id, as `agent network show NAME --json` prints it')),
    byDefault: () => [],
    reloads: true,
    help: 'id of a network besides this machine’s first whose members may choose what Nix installs',
    details:
      'They also need `content:sign` there. A name would not do, since the inviter chooses it. Once the machine has left its first network, --on needs this too for commands that concern the whole machine.',
  },
  require_signatures: {
    field: 'requireSignatures',
    kind: integer(1, SIGNATURES_MAX),
    byDefault: () => 1,
    reloads: true,
    help: 'number of distinct trusted keys that must have signed a store path',
  },
  upstreams: {
    field: 'upstreams',
    kind: list(upstream),
    byDefault: () => [],
    reloads: true,
    help: 'binary cache to use when no member has a path; ?network=NAME shares its paths in that network',
    details:
      'Without `?network=`, they are shared in this machine’s first network while it is in no other, unless the cache has a login.',
  },
  netrc_file: {
    field: 'netrcFile',
    kind: secretPath,
    byDefault: () => 'off',
    credential: 'undernet.netrc',
    help: 'netrc file with credentials for private upstream caches',
    details:
      'Their paths are served only to users who may push, such as root’s nix-daemon, and shared only with `?network=`. Every user can read what Nix installs.',
  },
  private_paths: {
    field: 'privatePaths',
    kind: list(namePattern),
    byDefault: () => [],
    reloads: true,
    help: 'pattern (with * and ?) for names of store paths to exclude from a shared Nix store, along with their referrers',
    details:
      'Derivations and names that look like secrets, such as `*-token` or `*.pem`, are excluded too. To share one all the same, list its name after `!`.',
  },
} as const satisfies KeyTable

export type NixConfig = ValuesOf<typeof NIX_KEYS>
