/**
 * An app: everything needed to start a container, in one manifest with one CID. See spec.md.
 *
 * The manifest is closed. A node refuses a field that it does not know, because ignoring one would run something other than what was asked for.
 * All values can also be written as JSON, so the local API uses the same schema.
 */
import { z } from 'zod'
import { storePath } from '../artifact/artifact.ts'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { NAME_PATTERN, REPOSITORY_PATTERN } from '../membership/words.ts'

/** A manifest travels in one frame. Most of this is room for `files`. */
export const APP_BYTES_MAX = 768 * 1024
const APP_VALUES_MAX = 8_192
export const ENVIRONMENTS_MAX = 32
/** Of ports, volumes and the like. */
export const ITEMS_MAX = 64
export const FILES_MAX = 256
/** Calls and video need a range of ports. */
export const PUBLISHES_MAX = 256
/** In `hosts`, stands for the machine that runs the app. */
export const HOST_GATEWAY = 'host-gateway'
const WORDS_MAX = 1_024
/** Linux's limit for one argument or variable. */
const TEXT_LENGTH_MAX = 128 * 1024 - 1
const DAY_MS = 86_400_000
/** The least that Podman accepts. */
const MEMORY_BYTES_MIN = 6 * 1024 * 1024
/** A log is four files, and each must hold many lines. */
export const LOG_BYTES = { min: 2 ** 20, max: 2 ** 34 }
export const STOP_SECONDS_MAX = 600

export const name = z.string().regex(NAME_PATTERN, 'must be lower-case letters, digits and dashes, at most 63')
/** The CID of an app, and the id of an instance. */
export const ID_PATTERN = /^bafyrei[a-z2-7]{52}$/
/** Of an app or a compose project. Commands take a name or an id in the same place. */
export const appName = name.refine((text) => !ID_PATTERN.test(text), 'must not look like an id')
const text = z
  .string()
  .max(TEXT_LENGTH_MAX)
  .refine((one) => !one.includes('\0'), 'must not contain a NUL character')
const word = z.string().regex(/^[!-~]{1,255}$/, 'must be one word')
const port = z.int().min(1).max(65_535)
const proto = z.enum(['tcp', 'udp'])
const bytes = z.int().min(1).max(Number.MAX_SAFE_INTEGER)
export const path = z
  .string()
  .max(4_095)
  .regex(/^\/[^\p{Cc}]*$/u, 'must be an absolute path')
  .refine((one) => !one.split('/').includes('..'), 'must not contain ..')
const subpath = z
  .string()
  .max(4_095)
  .regex(/^[^\p{Cc}]+$/u, 'must not contain control characters')
  .refine((one) => one.split('/').every((part) => !['', '.', '..'].includes(part)), 'must be a path within the volume')
const flag = z.literal(true).exactOptional()
const list = <T extends z.ZodType>(item: T, max = ITEMS_MAX) => z.array(item).max(max).exactOptional()

/** Without `registry`, the repository belongs to the network in which the app runs. A node refuses a registry that has neither a dot nor a port. */
const image = z.strictObject({
  registry: z
    .string()
    .regex(/^[a-z0-9][a-z0-9.-]{0,252}(?::\d{1,5})?$/, 'not a registry')
    .exactOptional(),
  repository: z.string().regex(REPOSITORY_PATTERN, 'not a repository'),
  /** For display, if there is a digest. */
  tag: z
    .string()
    .regex(/^\w[\w.-]{0,127}$/, 'not a tag')
    .exactOptional(),
  digest: z
    .string()
    .regex(/^sha256:[0-9a-f]{64}$/, 'not a SHA-256 digest')
    .exactOptional(),
})

/** A Nix store path, and a published closure that contains it. */
const environment = z.strictObject({
  path: storePath,
  closure: z.string().regex(/^bafyrei[a-h][a-z2-7]{50}[aeimquy4]$/, 'not the CID of a closure'),
})

/** Members reach `target` in the container as `port` of the service. See `servicesOf` for the default name. */
const offer = z.strictObject({ service: name.exactOptional(), port, target: port, proto })

const healthTiming = z.strictObject({
  intervalMs: z.int().min(100).max(DAY_MS),
  timeoutMs: z.int().min(100).max(DAY_MS),
  /** Consecutive failures that make the instance unhealthy. */
  retries: z.int().min(1).max(10_000),
  /** Failures this soon after the start do not count. */
  startMs: z.int().min(0).max(DAY_MS),
})
const health = healthTiming.extend({
  /** Runs in the container; exit status 0 means healthy. An empty command turns off the image's own check. */
  command: z.array(text).max(WORDS_MAX),
})

const variable = z.string().regex(/^[^=\p{Cc}]{1,255}$/u, 'not the name of a variable')
const capability = z.string().regex(/^[A-Z][A-Z_]{1,31}$/, 'not a capability')
const address = z.union([z.ipv4(), z.ipv6()], 'not an IP address')
/** The agent's own ports are on loopback. */
const machineAddress = z
  .ipv4('not an IPv4 address')
  .refine((one) => !/^(?:127|0)\./.test(one), 'of the loopback addresses, only 127.0.0.1 can be used')
const hostName = z.string().regex(/^\w[\w.-]{0,252}$/, 'not a host name')
/** Podman and the node act on labels with these prefixes. */
const label = word.regex(/^(?!undernet\.|io\.containers\.|io\.podman\.|podman_)/i, 'this label is reserved')
/** Those that a container has its own copy of. */
const sysctl = word.regex(
  /^(?:(?:net|fs\.mqueue)(?:\.[\w-]+)+|kernel\.(?:shm|msg|sem)\w*)$/,
  'only net.*, fs.mqueue.* and kernel.shm*, msg* and sem* can be set for a container',
)
const tmpfsOption = z
  .string()
  .regex(
    /^(?:r[ow]|(?:no)?(?:exec|suid)|nodev|size=\d{1,16}[kmgKMG]?|mode=[0-7]{3,5}|[ug]id=\d{1,10})$/,
    'must be ro, rw, exec, noexec, suid, nosuid, nodev, size=, mode=, uid= or gid=',
  )
/** -1 is unlimited. */
const ulimit = z.strictObject({ name: z.string().regex(/^[a-z]{2,16}$/), soft: z.int().min(-1), hard: z.int().min(-1) })

/** What people choose. The manifest adds its version and type. */
export const appFields = z.strictObject({
  image: image.exactOptional(),
  /** What they need appears under /nix/store, and their bin directories on the PATH. */
  environments: list(environment, ENVIRONMENTS_MAX),
  entrypoint: list(text, WORDS_MAX),
  command: list(text, WORDS_MAX),
  variables: z.record(variable, text).exactOptional(),
  /** Those of the image that the container does not get. */
  unsetVariables: list(variable, WORDS_MAX),
  user: word.exactOptional(),
  /** Further groups of that user. */
  groups: list(word),
  directory: path.exactOptional(),
  /** By default the app's name. */
  hostname: hostName.max(64).exactOptional(),
  labels: z.record(label, text).exactOptional(),
  /** Runs the command under a small init, which reaps zombies and forwards signals. */
  init: flag,
  terminal: flag,
  /** Keeps standard input open. */
  openInput: flag,
  memoryBytes: bytes.min(MEMORY_BYTES_MIN, 'must be at least 6 MiB').exactOptional(),
  /** 1,000 is one core. */
  milliCpus: z.int().min(10).max(1_024_000).exactOptional(),
  /** What the container may write outside its volumes. */
  diskBytes: bytes.exactOptional(),
  /** The room for its log, with that of earlier versions. */
  logBytes: bytes.min(LOG_BYTES.min).max(LOG_BYTES.max).exactOptional(),
  /** The size of /dev/shm. */
  shmBytes: bytes.exactOptional(),
  processes: z.int().min(1).exactOptional(),
  ulimits: list(ulimit),
  sysctls: z.record(sysctl, z.string().regex(/^[ -~]{1,255}$/, 'not a value for a sysctl')).exactOptional(),
  offers: list(offer),
  /** Ports opened on all addresses of the machine, for clients outside the network; or with `loopback`, for the machine alone; or on one `address` of it. */
  publishes: list(
    z.strictObject({
      port: port.min(1_024, 'must be 1024 or above'),
      target: port,
      proto,
      loopback: flag,
      address: machineAddress.exactOptional(),
    }),
    PUBLISHES_MAX,
  ),
  /** Services of the network that the container reaches by these names. */
  uses: list(name),
  /** With `internal`, the VPC has no route out on this app's node, whatever its definition says. */
  vpcs: list(z.strictObject({ name, aliases: list(word), internal: flag })),
  dns: list(address),
  dnsSearch: list(hostName),
  /** For `options` in /etc/resolv.conf. */
  dnsOptions: list(word),
  /** Lines for /etc/hosts. */
  hosts: list(
    z.strictObject({ name: hostName, address: z.union([address, z.literal(HOST_GATEWAY)], 'not an IP address') }),
  ),
  /** With `subpath`, only that file or directory of the volume is mounted. */
  volumes: list(z.strictObject({ name, path, subpath: subpath.exactOptional(), readOnly: flag })),
  /** Paths of the machine. With `slave`, what the machine mounts there later appears in the container too. */
  binds: list(z.strictObject({ source: path, path, readOnly: flag, slave: flag })),
  tmpfs: list(z.strictObject({ path, options: z.array(tmpfsOption).max(8) })),
  /** Mounted into the container; with `seed`, written into a volume that is new instead. `content` is base64, and empty for a `directory`. */
  files: list(
    z.strictObject({
      path,
      mode: z.int().min(0).max(0o777),
      content: z.base64(),
      directory: flag,
      readOnly: flag,
      seed: flag,
    }),
    FILES_MAX,
  ),
  health: health.exactOptional(),
  /** Without `health`: what differs from the timing of the image's own check. */
  healthTiming: healthTiming.exactPartial().exactOptional(),
  /** Discards the container's output. */
  noLog: flag,
  /** Without it, the app is a job: it runs once. */
  restart: z.enum(['always', 'on-failure']).exactOptional(),
  /** With `on-failure`, it stays down after this many restarts. */
  restartsMax: z.int().min(1).exactOptional(),
  /** An update never runs it beside the version before or after. */
  stopFirst: flag,
  stopSeconds: z.int().min(0).max(STOP_SECONDS_MAX).exactOptional(),
  stopSignal: z
    .string()
    .regex(/^(?:SIG[A-Z\d+-]{2,10}|\d{1,2})$/, 'not a signal')
    .exactOptional(),
  /** Of the root file system. */
  readOnly: flag,
  noNewPrivileges: flag,
  /** Without CAP_, or `ALL`. */
  dropCapabilities: list(capability),
  addCapabilities: list(capability),
  /** Hands the machine's GPUs to the container, if it has any. */
  gpu: flag,
  /** `PATH`, `PATH:PATH_INSIDE`, or `PATH:PATH_INSIDE:r`. */
  devices: list(path.regex(/^\/dev\//, 'must be below /dev')),
  unconfined: list(z.enum(['seccomp', 'selinux'])),
  /** Shares the machine's network, with its loopback. */
  hostNetwork: flag,
  /** Shares the network of that app, which runs on the same machine. */
  networkOf: appName.exactOptional(),
  /** Has only a loopback device. */
  noNetwork: flag,
  /** Sees the machine's processes. */
  hostProcesses: flag,
  privileged: flag,
})

const app = appFields
  .extend({ v: z.literal(1), type: z.literal('app') })
  .refine((one) => one.image !== undefined || (one.environments?.length ?? 0) > 0, 'needs an image or an environment')
  .refine(
    (one) =>
      [one.hostNetwork, one.networkOf, one.noNetwork, one.offers ?? one.publishes ?? one.uses ?? one.vpcs].filter(
        Boolean,
      ).length <= 1,
    "an app on the machine's network, on another app's or on none has no offers, publishes, uses or vpcs",
  )

const OUTLINE = new Set<keyof App>([
  ...(['image', 'environments', 'memoryBytes', 'milliCpus', 'diskBytes', 'processes', 'gpu'] as const),
  ...(['offers', 'publishes', 'uses', 'vpcs', 'networkOf', 'volumes', 'binds', 'devices'] as const),
  ...(['addCapabilities', 'sysctls', 'unconfined', 'hostNetwork', 'hostProcesses', 'privileged'] as const),
])

export type App = z.infer<typeof app>
export type AppFields = z.infer<typeof appFields>
export type Image = z.infer<typeof image>
export type Environment = z.infer<typeof environment>
export type AppHealth = z.infer<typeof health>
export type AppOffer = z.infer<typeof offer>

/** Leaves out empty lists and maps, so that the same app always has the same CID. @throws {WireError} `too-large`, `malformed` */
export function encodeApp(fields: AppFields): Uint8Array {
  // An empty entrypoint differs from none: it removes the image's.
  const isEmpty = (key: string, value: unknown) =>
    key !== 'entrypoint' && typeof value === 'object' && Object.keys(value ?? {}).length === 0
  const said = Object.entries(fields).filter(([key, value]) => !isEmpty(key, value))
  const encoded = encodeCbor({ ...Object.fromEntries(said), v: 1, type: 'app' })
  decodeApp(encoded)
  return encoded
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeApp(encoded: Uint8Array): App {
  if (encoded.byteLength > APP_BYTES_MAX)
    throw new WireError('too-large', `an app of ${encoded.byteLength} bytes; the limit is ${APP_BYTES_MAX}`)
  return decodeCbor(encoded, app, APP_VALUES_MAX, APP_VALUES_MAX / 2)
}

/** What a node needs to say whether it would run the app. The other fields may hold secrets, which only the chosen node learns. */
export function outlineOf(whole: App): AppFields {
  return Object.fromEntries(Object.entries(whole).filter(([key]) => OUTLINE.has(key as keyof App)))
}

/** The app's offers when it runs under a name: the first unnamed one is called `web`, later ones `web-9090` or `web-53-udp`. */
export function servicesOf(appName: string, { offers = [] }: Pick<App, 'offers'>): Required<AppOffer>[] {
  const first = offers.find(({ service }) => service === undefined)
  return offers.map((one) => {
    const suffix = one === first ? '' : `-${one.port}${one.proto === 'udp' ? '-udp' : ''}`
    return { ...one, service: one.service ?? `${appName}${suffix}` }
  })
}

/** Its image, or else its first environment without the hash. */
export function sourceText({ image, environments }: App): string {
  return image ? imageText(image) : (environments?.[0]?.path ?? '').replace(/^.*\/\w{32}-/, '')
}

/** `docker.io/library/nginx:1`, with the digest only if there is no tag. */
export function imageText({ registry, repository, tag, digest }: Image): string {
  const version = tag === undefined ? (digest === undefined ? '' : `@${digest}`) : `:${tag}`
  return `${registry === undefined ? '' : `${registry}/`}${repository}${version}`
}
