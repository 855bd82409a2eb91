/** Requests and replies of the local API for apps and their instances, on any member. */
import { z } from 'zod'
import { appFields, appName, ENVIRONMENTS_MAX } from '../../../protocols/run/app.ts'
import { stream, terminalSize, timeMs, usage } from '../../../protocols/run/exchange.ts'
import {
  cidText,
  groupId,
  INSTANCES_PER_NODE_MAX,
  peerId,
  REPLICAS_MAX,
  STANDBYS_MAX,
  STATES,
} from '../../../protocols/run/instance.ts'
import { naming } from '../artifacts/schemas.ts'

const network = z.string().max(128).optional()
export const yes = z.stringbool().default(false)
/** An app's name, `web.1` for one replica, or an instance's id. */
export const ref = z.strictObject({ ref: z.string().max(128), network })

/** The image is named as people write it, and each environment by a store path, or by the name or CID of a published build. */
const draft = appFields.extend({
  image: z.string().max(1_024).exactOptional(),
  environments: z
    .array(z.string().max(1_024))
    .max(ENVIRONMENTS_MAX, `an app can have at most ${ENVIRONMENTS_MAX}; join them with Nix’s buildEnv`)
    .exactOptional(),
})

export const deployRequest = z
  .strictObject({
    network,
    /** Deploying a name again updates it. Without one, the app is named after its image. */
    name: appName.optional(),
    app: draft.optional(),
    /** Instead of `app`: one that runs somewhere or was published. */
    cid: cidText.optional(),
    /** Instead of `app`: a published one, as `name`, `publisher/name` or `name@version`. */
    published: z.string().max(1_024).optional(),
    /** The network in which it is published, if that is not where it runs. */
    from: network,
    /** Names or peer ids. Several get one replica each, unless `replicas` is given. */
    nodes: z.array(z.string().max(128)).max(REPLICAS_MAX).optional(),
    /** Only members with all of these labels. */
    labels: z.record(z.string(), z.string()).optional(),
    /** By default as many as there are, or one. */
    replicas: z.int().min(1).max(REPLICAS_MAX).optional(),
    /** A label by which to spread the replicas. */
    spread: z.string().max(64).optional(),
    everywhere: z.boolean().optional(),
    project: appName.optional(),
    /** Apps that share its replicated volumes, and that the caller stops before it moves any of them. */
    movesWith: z.array(appName).max(INSTANCES_PER_NODE_MAX).optional(),
    /** Lets a standby take over when a replica's machine falls silent. An update without it needs `yes`, and turns failover off. */
    failover: z.boolean().optional(),
    /** With failover: the apps that are deployed with the same `id` and `standbys` (peer ids) fail over together. */
    unit: z.strictObject({ id: groupId, standbys: z.array(peerId).min(1).max(STANDBYS_MAX) }).optional(),
    /** Takes the newest image of the tag from its registry. With `ageMs`, a machine that has looked within that time does not. */
    pull: z.strictObject({ ageMs: z.int().min(0).optional() }).optional(),
    /** Replaces the containers even if nothing has changed. */
    recreate: z.boolean().optional(),
    /** What to wait for at each replica; `healthy` by default. */
    until: z.enum(['started', 'healthy']).optional(),
    /** Moves an instance away from an offline node, or from its volumes, and lets an update leave out a volume. */
    force: z.boolean().optional(),
    /** Lets an update drop settings of the app, such as variables, ports, limits and failover. So does `force`. */
    yes: z.boolean().optional(),
    dryRun: z.boolean().optional(),
    /** Has a dry run copy the image and the replicated volumes to where the app would move. */
    fetches: z.boolean().optional(),
  })
  .refine(
    ({ app, cid, published }) => [app, cid, published].filter(Boolean).length === 1,
    'give one of app, cid and published',
  )

/** `ref` is an app's name or CID. By default it is published under its own name, in its own network. */
export const appPublication = z.strictObject({
  ...ref.shape,
  ...naming,
  name: naming.name.optional(),
  /** Confirms that the network may read its variables and files. */
  withSecrets: z.boolean().optional(),
})

export const moveRequest = ref.extend({
  /** A name or peer id. */
  node: z.string().max(128),
  /** Leaves behind the data that cannot move. */
  force: z.boolean().optional(),
})

const instanceView = z.object({
  /** The instance's own content address. */
  id: z.string(),
  network: z.string(),
  name: z.string(),
  slot: z.int(),
  node: z.string(),
  peerId: z.string(),
  /** If not, the state is the last that the node reported. */
  online: z.boolean(),
  /** A newer instance has taken its slot; it stops when its node hears of that. */
  replaced: z.boolean(),
  app: z.string(),
  earlier: z.string().nullable(),
  source: z.string(),
  project: z.string().nullable(),
  services: z.array(z.object({ name: z.string(), address: z.string(), port: z.int() })),
  volumes: z.array(z.string()),
  /** Those of `volumes` that are replicated. If a failover went on from a copy, `ageSeconds` says how old that was. One that was deleted is not `known`. */
  replicated: z.array(z.object({ name: z.string(), known: z.boolean(), ageSeconds: z.int().nullable() })),
  vpcs: z.array(z.string()),
  /** In its VPCs, while its machine has the VPN up. */
  addresses: z.array(z.object({ vpc: z.string(), address: z.string() })),
  state: z.enum(STATES),
  since: z.iso.datetime(),
  restarts: z.int(),
  exitCode: z.int().nullable(),
  why: z.string().nullable(),
  /** `standbys` are the machines that could take over now, and `from` is the one that this machine took over from. With `isHandover`, that one had asked it to. */
  failover: z
    .object({ standbys: z.array(z.string()), from: z.string().nullable(), isHandover: z.boolean() })
    .nullable(),
})
export const instanceList = z.object({
  instances: z.array(instanceView),
  /** Why the list may be out of date. */
  notes: z.array(z.string()).exactOptional(),
})

const planStep = z.object({
  slot: z.int(),
  node: z.string(),
  peerId: z.string(),
  action: z.enum(['create', 'update', 'move', 'start', 'restart', 'keep', 'remove']),
  why: z.string(),
  /** With failover: the peer ids of the members that could stand by, best first. */
  standbys: z.array(z.string()).optional(),
})
export const deployEvent = z.discriminatedUnion('type', [
  z.object({ type: z.literal('note'), text: z.string() }),
  /** Comes before the error of a request that would succeed with `yes`. */
  z.object({ type: z.literal('question'), text: z.string() }),
  z.object({ type: z.literal('plan'), name: z.string(), steps: z.array(planStep) }),
  z.object({ type: z.literal('step'), slot: z.int(), node: z.string(), text: z.string() }),
  /** `gapMs` is from asking the old instance to stop until the new one was healthy. */
  z.object({ type: z.literal('moved'), slot: z.int(), node: z.string(), gapMs: z.int() }),
  z.object({ type: z.literal('done'), name: z.string(), cid: z.string(), isJob: z.boolean(), ...instanceList.shape }),
])

export const logQuery = ref.extend({
  follow: yes,
  tail: z.coerce.number().int().min(0).exactOptional(),
  /** Milliseconds since 1970; both count. */
  sinceMs: z.coerce.number().pipe(timeMs).exactOptional(),
  untilMs: z.coerce.number().pipe(timeMs).exactOptional(),
  /** Begins each line with its time. */
  timestamps: yes,
  /** Leaves out the earlier versions. */
  latest: yes,
})
export const logLine = z.discriminatedUnion('type', [
  /** `data` is base64, since a container may write anything. When following, it is empty once: after what was already there. */
  z.object({
    type: z.literal('output'),
    name: z.string(),
    slot: z.int(),
    node: z.string(),
    stream,
    data: z.base64(),
  }),
  z.object({
    type: z.literal('ended'),
    name: z.string(),
    slot: z.int(),
    node: z.string(),
    exitCode: z.int().nullable(),
  }),
])

export const statsList = z.object({
  instances: z.array(instanceView.extend({ usage: usage.nullable(), error: z.string().nullable() })),
})

/** Sent after `command`. Binary messages are standard input. */
export const execMessage = z.discriminatedUnion('type', [
  z.strictObject({
    type: z.literal('command'),
    /** Empty for the container's own program, whose output is in its log. */
    command: z.array(z.string()).max(1_024),
    user: z.string().max(255).exactOptional(),
    terminal: terminalSize.exactOptional(),
  }),
  z.strictObject({ type: z.literal('resize'), ...terminalSize.shape }),
  z.strictObject({ type: z.literal('end') }),
])
/** Binary messages are standard output. */
export const execReply = z.discriminatedUnion('type', [
  z.object({ type: z.literal('stderr'), data: z.base64() }),
  z.object({ type: z.literal('ended'), exitCode: z.int() }),
])

export type Ref = z.infer<typeof ref>
export type AppDraft = z.infer<typeof draft>
export type DeployRequest = z.infer<typeof deployRequest>
export type MoveRequest = z.infer<typeof moveRequest>
export type AppPublication = z.infer<typeof appPublication>
export type DeployEvent = z.infer<typeof deployEvent>
export type PlanStep = z.infer<typeof planStep>
export type InstanceView = z.infer<typeof instanceView>
export type InstanceList = z.infer<typeof instanceList>
export type LogQuery = z.infer<typeof logQuery>
export type LogLine = z.infer<typeof logLine>
export type StatsList = z.infer<typeof statsList>
export type ExecMessage = z.infer<typeof execMessage>
export type ExecReply = z.infer<typeof execReply>
