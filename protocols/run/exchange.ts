/** Requests to a node that runs apps, and its replies. A stream carries one request. See spec.md. */
import { z } from 'zod'
import { decodeCbor } from '../cbor.ts'
import { ordinal } from '../ordinal.ts'
import { settings } from '../volume/volume.ts'
import { APP_BYTES_MAX, appName, ITEMS_MAX, name, path } from './app.ts'
import { call, group, vote } from './failover.ts'
import { cidText, groupId, INSTANCES_PER_NODE_MAX, instanceBody, peerId, REPLICAS_MAX, slot } from './instance.ts'
import { SETTING_LENGTH_MAX, SETTINGS_MAX } from './settings.ts'

export const RUN_PROTOCOL = '/undernet/run/1'
/** Per member: a large compose project starts, and has its logs followed, all at once. */
export const RUN_STREAMS_MAX = 128
export const REQUEST_BYTES_MAX = APP_BYTES_MAX + 4_096
/** Of a container's input or output in one message. */
export const CHUNK_BYTES_MAX = 64 * 1024
export const MESSAGE_LENGTH_MAX = 4_000
/** In one reply. */
export const VOLUMES_MAX = 4_000
/** The nodes that a manifest has passed through, and the members that deployed it there. */
export const AUTHORS_MAX = 8
const VALUES_MAX = 4_096

const bytes = (max: number) =>
  z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength <= max, `not ${max} bytes or fewer`)
const count = z.int().min(0)
/** Up to the year 9999, so that all times have the same length as text. */
export const timeMs = count.max(Date.UTC(9_999, 0))
/** A `note` is from the node, such as that output is missing. */
export const stream = z.enum(['stdout', 'stderr', 'note'])
const text = z.string().max(MESSAGE_LENGTH_MAX)
export const terminalSize = z.strictObject({ columns: z.int().min(1).max(9_999), rows: z.int().min(1).max(9_999) })
const authors = z.array(peerId).min(1).max(AUTHORS_MAX).exactOptional()
/** The author has published the app in another network, and need not be a member. */
const foreign = z.literal(true).exactOptional()
const place = { path, top: z.string().max(255).exactOptional() }
const op = <Op extends string, Shape extends z.ZodRawShape>(word: Op, shape: Shape) =>
  z.strictObject({ op: z.literal(word), name: appName, ...shape })

const request = z.discriminatedUnion('op', [
  /** Whether the node would run this app, also for each of `authors`. The asker leaves out its command, variables and files. */
  op('fit', { app: bytes(APP_BYTES_MAX), authors }),
  /** Fetches the app's image and copies its replicated volumes, so that a move interrupts it only briefly. `app` is as for `fit`. */
  op('fetch', { app: bytes(APP_BYTES_MAX) }),
  /** Fetches the image that the app's tag names now, unless the instances of that name have looked within `ageMs`. `app` is as for `fit`. */
  op('pull', { app: bytes(APP_BYTES_MAX), ageMs: count }),
  /** Lists the instances whose tag names another image by now. */
  z.strictObject({ op: z.literal('newer') }),
  /** Creates or replaces an instance. If that fails, or the stream is reset first, the node undoes it. */
  op('run', {
    slot,
    epoch: ordinal,
    app: bytes(APP_BYTES_MAX),
    project: appName.exactOptional(),
    /** A job with a made-up name. It is never updated, so its image's volumes go with its container. */
    unnamed: z.literal(true).exactOptional(),
    until: z.enum(['started', 'healthy']),
    /** Even the same app gets a new container; with `image`, from the image that was pulled last. */
    renew: z.enum(['container', 'image']).exactOptional(),
    /** As for `fit`, which cannot know the image's volumes. */
    authors,
    foreign,
    /** Its other voters have taken their seats. */
    failover: group.exactOptional(),
  }),
  /** Takes a seat in a failover group. Only its hosts get the app. */
  op('standby', {
    slot,
    epoch: ordinal,
    group,
    app: bytes(APP_BYTES_MAX).exactOptional(),
    /** Of the app's volumes, in their order. */
    volumeIds: z.array(z.string().max(64)).max(ITEMS_MAX).exactOptional(),
    project: appName.exactOptional(),
    authors,
    foreign,
  }),
  op('vote', { slot, group: groupId, call }),
  op('rollback', { slot }),
  /** `from` is the node of a move that failed. If that has the app's volumes and does not answer, they are taken over. */
  op('start', { slot }),
  op('stop', { slot }),
  op('remove', { slot, withVolumes: z.boolean() }),
  /** Deletes the unused volumes of the compose project `name`: those called `NAME--*`. */
  op('purge', {}),
  /** Lists the volumes that the asker may use. */
  z.strictObject({ op: z.literal('volumes') }),
  /** `name` is the volume's. */
  z.strictObject({ op: z.literal('delete-volume'), name }),
  /** Makes a replicated volume on the node, with the files of its plain volume `name` if it has one. */
  z.strictObject({ op: z.literal('replicate-volume'), name, ...settings }),
  /** The manifest of the instance's current or earlier app. */
  op('app', { slot, cid: cidText }),
  /** With `follow`, until the container ends. `latest` leaves out the earlier containers. */
  op('logs', {
    slot,
    follow: z.boolean(),
    tail: count.exactOptional(),
    sinceMs: timeMs.exactOptional(),
    untilMs: timeMs.exactOptional(),
    timestamps: z.literal(true).exactOptional(),
    latest: z.literal(true).exactOptional(),
  }),
  op('stats', { slot }),
  /** Archives travel as `input` and `output`. `top` names the one entry at the top of an archive, which may then become `path` itself. */
  op('files', { slot, action: z.enum(['read', 'write']), ...place }),
  /** The same for a volume. `name` is an app that may use it. `update` is for a project's directory volume, and creates it if necessary. */
  op('volume-files', { volume: name, action: z.enum(['read', 'write', 'update']), ...place }),
  op('exec', {
    slot,
    /** Without any words, the input and the terminal's size go to the container's own program. */
    command: z.array(z.string()),
    user: z.string().max(255).exactOptional(),
    terminal: terminalSize.exactOptional(),
  }),
])

/** What the asker sends after `exec` and the requests for files. */
const input = z.discriminatedUnion('type', [
  z.object({ type: z.literal('input'), bytes: bytes(CHUNK_BYTES_MAX) }),
  z.object({ type: z.literal('end') }),
  z.object({ type: z.literal('resize'), ...terminalSize.shape }),
])

export const ERROR_CODES = ['failed', 'usage', 'not-allowed', 'not-found', 'taken', 'limit', 'unavailable'] as const

const room = z.object({
  /** Available memory, less what the limits of the node's instances reserve. */
  freeBytes: count,
  instances: count,
  /** Those of the app's volumes that the node has, or has attached. */
  volumes: z.array(name).max(ITEMS_MAX),
  /** Those of the app's volumes that it knows to be replicated. */
  replicated: z.array(name).max(ITEMS_MAX).exactOptional(),
  hasGpu: z.boolean(),
  /** The slots of that name in which even the same app would get a new container. */
  restarts: z.array(slot).max(REPLICAS_MAX).exactOptional(),
  /** Those of its instances of that name. */
  settings: z.array(z.string().max(SETTING_LENGTH_MAX)).max(SETTINGS_MAX).exactOptional(),
})

export const usage = z.object({
  /** 100 is one core. */
  cpuPercent: count,
  memoryBytes: count,
  processes: count,
})

/** Any number of `step` and `output`, then one of the others. Unknown fields are ignored. */
const reply = z.discriminatedUnion('type', [
  z.object({ type: z.literal('step'), text }),
  z.object({ type: z.literal('output'), stream, bytes: bytes(CHUNK_BYTES_MAX) }),
  z.object({ type: z.literal('room'), room }),
  z.object({ type: z.literal('instance'), instance: instanceBody }),
  z.object({ type: z.literal('removed') }),
  z.object({ type: z.literal('purged'), volumes: z.array(name) }),
  z.object({ type: z.literal('volumes'), volumes: z.array(name).max(VOLUMES_MAX) }),
  z.object({ type: z.literal('replicated'), id: z.string().regex(/^[0-9a-f]{16}$/) }),
  z.object({ type: z.literal('fetched') }),
  /** The instances that do not run the newest image. */
  z.object({
    type: z.literal('outdated'),
    instances: z.array(z.object({ name: appName, slot })).max(INSTANCES_PER_NODE_MAX),
  }),
  z.object({ type: z.literal('seated') }),
  /** Without `vote`, the node has no seat in the group. */
  z.object({ type: z.literal('vote'), vote: vote.exactOptional() }),
  z.object({ type: z.literal('app'), app: bytes(APP_BYTES_MAX), askedBy: peerId.exactOptional(), authors }),
  z.object({ type: z.literal('usage'), usage }),
  z.object({ type: z.literal('ended'), exitCode: z.int().exactOptional() }),
  z.object({
    type: z.literal('error'),
    code: z.enum(ERROR_CODES).catch('failed'),
    message: text,
    next: text.optional(),
  }),
])

export type RunRequest = z.infer<typeof request>
export type RunInput = z.infer<typeof input>
export type RunReply = z.infer<typeof reply>
export type RequestOf<Op extends RunRequest['op']> = Extract<RunRequest, { op: Op }>
export type ReplyOf<Type extends RunReply['type']> = Extract<RunReply, { type: Type }>
export type Room = z.infer<typeof room>
export type Usage = z.infer<typeof usage>

/** @throws {WireError} `too-large`, `malformed` */
export function decodeRunRequest(frame: Uint8Array): RunRequest {
  return decodeCbor(frame, request, VALUES_MAX)
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeRunInput(frame: Uint8Array): RunInput {
  return decodeCbor(frame, input)
}

/** @throws {WireError} `too-large`, `malformed` */
export function decodeRunReply(frame: Uint8Array): RunReply {
  return decodeCbor(frame, reply, VALUES_MAX)
}
