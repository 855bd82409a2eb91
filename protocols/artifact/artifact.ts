/**
 * The body of an `artifact` record, and the manifests that an artifact's CID can refer to. See spec.md.
 *
 * A raw CID is the hash of a file. A dag-cbor CID is a manifest for a folder (tree.ts, or one NAR) or a closure (one NAR per store path). Manifests
 * contain nothing specific to their publisher, so the same closure always has the same CID.
 */

import { createHash } from 'node:crypto'
import { CID } from 'multiformats/cid'
import { create as createMultihash } from 'multiformats/hashes/digest'
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { fromHex, hexOf } from '../hex.ts'
import { parseAs } from '../schema.ts'

/** Multicodec numbers, https://github.com/multiformats/multicodec. */
const RAW = 0x55
const DAG_CBOR = 0x71
const SHA2_256 = 0x12

/** A manifest is fetched whole before anything else, so it is small: this holds a closure of PATHS_MAX. */
export const MANIFEST_BYTES_MAX = 4 * 1024 * 1024
/** Bound by the record, which carries PATH_PREFIX_BYTES of each path. A NixOS desktop has about 3,000. */
export const PATHS_MAX = 10_000
/** Total references in a closure: 20 per path at the maximum size. The average is about five. */
export const REFERENCES_MAX = 20 * PATHS_MAX
/** Eleven for each path (a map of five fields), its references, and the manifest's own. Signatures are fewer. */
const MANIFEST_VALUES_MAX = 11 * PATHS_MAX + REFERENCES_MAX + 16
/** The record holds this much of each 20-byte hash part. False matches are rare and harmless. */
export const PATH_PREFIX_BYTES = 6
/** Four times what a tree of version 1 with the most entries has on average. */
export const PAGES_MAX = 16_384
/** Earlier versions that a record lists. */
export const EARLIER_MAX = 32
/** Half of a record: about 4,000 words. */
export const FILE_WORDS_BYTES_MAX = 32 * 1024
/** The latest time that a date can hold. */
export const TIME_MS_MAX = 8.64e15
/** Names are typed and shown in tables. */
export const NAME_LENGTH_MAX = 128
export const DESCRIPTION_LENGTH_MAX = 1_000
/** A key name and 64 bytes in base64, with room. */
export const SIGNATURE_LENGTH_MAX = 256
/** Per path. */
export const SIGNATURES_MAX = 8

/** Letters, digits and `+ - . _ ? =`, as Nix allows in a store path's name: safe in a file name, a URL and a terminal. */
export const NAME_PATTERN = /^[0-9a-zA-Z+\-_?=][0-9a-zA-Z+\-._?=]*$/
/** Directories of printable ASCII, none of which begins with a dot; the hash part; the name. */
const STORE_PATH_PATTERN = /^(?:\/[!-\-0-~][!-.0-~]*)+\/[0-9a-df-np-sv-z]{32}-[0-9a-zA-Z+\-._?=]{1,211}$/
/** Nix takes a path below a store path for that store path, so the name at its end would be a disguise. */
const BELOW_STORE_PATH = /\/[0-9a-df-np-sv-z]{32}-.*\//
/** Nix allows 211 characters for the name alone. */
const STORE_PATH_LENGTH_MAX = 446

const cidOf = (codec: number) =>
  z.custom<CID>((value) => {
    const cid = CID.asCID(value)
    return cid?.code === codec && cid.multihash.code === SHA2_256 && cid.multihash.digest.byteLength === 32
  }, 'not a SHA-256 CID of the right codec')
const sha256 = z.instanceof(Uint8Array).refine((bytes) => bytes.byteLength === 32, 'not 32 bytes')
const sizeBytes = z.int().min(0).max(Number.MAX_SAFE_INTEGER)
const text = (lengthMax: number) => z.string().max(lengthMax)

export const storePath = z
  .string()
  .max(STORE_PATH_LENGTH_MAX, { abort: true })
  .regex(STORE_PATH_PATTERN, 'not a store path')
  .refine((path) => !BELOW_STORE_PATH.test(path), 'not a store path')

const common = {
  /** Size of the file, the folder's files or NAR, or all NARs in the closure. */
  sizeBytes,
  description: text(DESCRIPTION_LENGTH_MAX),
}

const flag = z.boolean().exactOptional()

/** `earlier` lists the preceding versions, newest first. */
const history = (codec: number) => ({
  version: z.int().min(1).exactOptional(),
  earlier: z
    .array(
      z.object({
        cid: cidOf(codec),
        sizeBytes,
        issued: z.int().min(0).max(TIME_MS_MAX),
        withdrawn: flag,
        executable: flag,
      }),
    )
    .max(EARLIER_MAX)
    .exactOptional(),
})

/** Body of a record of kind `artifact`. The record's name is the artifact's. Unknown fields are ignored: later versions add some. */
export const artifactBody = z.discriminatedUnion('type', [
  z.object({ type: z.literal('file'), cid: cidOf(RAW), ...common, ...history(RAW), executable: flag }),
  // The manifest is that of ../run/app.ts.
  z.object({ type: z.literal('app'), cid: cidOf(DAG_CBOR), ...common, ...history(DAG_CBOR) }),
  z.object({
    type: z.literal('folder'),
    cid: cidOf(DAG_CBOR),
    ...common,
    ...history(DAG_CBOR),
    fileWords: text(FILE_WORDS_BYTES_MAX).exactOptional(),
  }),
  z.object({
    type: z.literal('nix'),
    cid: cidOf(DAG_CBOR),
    ...common,
    /** The store path that was published; the rest is what it references. */
    root: storePath,
    /** CID of the signatures (see `signatures`), which differ between publishers and so are no part of the manifest. */
    signatures: cidOf(DAG_CBOR),
    /** The publisher's cache key, `name:base64`. */
    signer: text(SIGNATURE_LENGTH_MAX),
    /** Of its programs, as images name it. A hint for placing apps. */
    architecture: z
      .string()
      .regex(/^[a-z0-9]{1,16}$/)
      .exactOptional(),
    /** PATH_PREFIX_BYTES of the hash part of each path, sorted, concatenated: which narinfos this artifact can answer. */
    paths: z
      .instanceof(Uint8Array)
      .refine(
        (bytes) => bytes.byteLength % PATH_PREFIX_BYTES === 0 && bytes.byteLength <= PATH_PREFIX_BYTES * PATHS_MAX,
        'not a list of path prefixes',
      ),
  }),
])
export type ArtifactBody = z.infer<typeof artifactBody>
export type NixArtifactBody = Extract<ArtifactBody, { type: 'nix' }>

const folderManifest = z.strictObject({ v: z.literal(1), type: z.literal('folder'), nar: sha256, sizeBytes })

const treeManifest = z.strictObject({
  v: z.literal([1, 2]),
  type: z.literal('tree'),
  pages: z
    .array(z.tuple([sha256, sizeBytes.min(1).max(MANIFEST_BYTES_MAX)]))
    .min(1)
    .max(PAGES_MAX),
})

const closurePath = z.strictObject({
  /** Full store path. */
  path: storePath,
  /** SHA-256 of its NAR. */
  nar: sha256,
  /** Size of its NAR, never 0. */
  sizeBytes: sizeBytes.min(1),
  /** Indices into `paths`, ascending; a path may refer to itself. Without `abort`, zod would note a fault for each. */
  references: z.array(z.int().min(0, { abort: true }).max(PATHS_MAX, { abort: true })).max(PATHS_MAX),
  /** Nix's content address, of paths that have one (`fixed:r:sha256:...`, `text:sha256:...`). */
  ca: text(SIGNATURE_LENGTH_MAX).optional(),
})
const closureManifest = z.strictObject({
  v: z.literal(1),
  type: z.literal('closure'),
  /** Index of the path that was published. */
  root: z.int().min(0),
  /** Sorted by path, each once; closed under references. */
  paths: z.array(closurePath).min(1).max(PATHS_MAX),
})

type FolderManifest = z.infer<typeof folderManifest>
export type ClosureManifest = z.infer<typeof closureManifest>
export type ClosurePath = z.infer<typeof closurePath>
export type TreeManifest = z.infer<typeof treeManifest>
export type Manifest = FolderManifest | TreeManifest | ClosureManifest

const manifest = z.discriminatedUnion('type', [folderManifest, treeManifest, closureManifest])

/** Signatures of a closure's paths: `signatures[i]` are those of `paths[i]`, each `name:base64`, as a narinfo's Sig lines hold them. */
const signatures = z.strictObject({
  v: z.literal(1),
  type: z.literal('signatures'),
  signatures: z.array(z.array(text(SIGNATURE_LENGTH_MAX)).max(SIGNATURES_MAX)).max(PATHS_MAX),
})

export function encodeManifest(value: Manifest): Uint8Array {
  return encodeCbor(parseAs(manifest, value))
}

/**
 * Decodes a manifest and checks what the schema cannot: ordering, and that a closure has exactly the paths that its root needs.
 *
 * @throws {WireError} `malformed`, `too-large`
 */
export function decodeManifest(bytes: Uint8Array): Manifest {
  checkSize(bytes)
  const value = decodeCbor(bytes, manifest, MANIFEST_VALUES_MAX)
  if (value.type === 'closure') checkClosure(value)
  return value
}

export function encodeSignatures(list: string[][]): Uint8Array {
  return encodeCbor(parseAs(signatures, { v: 1, type: 'signatures', signatures: list }))
}

/** @throws {WireError} `malformed`, `too-large` */
export function decodeSignatures(bytes: Uint8Array): string[][] {
  checkSize(bytes)
  return decodeCbor(bytes, signatures, MANIFEST_VALUES_MAX).signatures
}

function checkSize({ byteLength }: Uint8Array): void {
  if (byteLength <= MANIFEST_BYTES_MAX) return
  throw new WireError('too-large', `a manifest of ${byteLength} bytes; the limit is ${MANIFEST_BYTES_MAX}`)
}

function checkClosure({ root, paths }: ClosureManifest): void {
  if (root >= paths.length) throw new WireError('malformed', 'the root of the closure is not in it')
  const store = storeOf(paths[0]?.path ?? '')
  for (const [at, { path, references }] of paths.entries()) {
    if (storeOf(path) !== store) throw new WireError('malformed', 'the paths of the closure are of several stores')
    const before = paths[at - 1]
    if (before && before.path >= path) throw new WireError('malformed', 'the paths of the closure are not sorted')
    for (const [nth, reference] of references.entries()) {
      if (reference >= paths.length) throw new WireError('malformed', `${path} refers to a path outside the closure`)
      if (nth > 0 && reference <= (references[nth - 1] ?? 0))
        throw new WireError('malformed', `the references of ${path} are not sorted`)
    }
  }
  // The root's signature covers only what it references.
  const reached = new Set([root])
  for (const at of reached) for (const reference of paths[at]?.references ?? []) reached.add(reference)
  if (reached.size < paths.length) throw new WireError('malformed', 'the closure has paths that its root does not need')
}

function storeOf(path: string): string {
  return path.slice(0, path.lastIndexOf('/'))
}

const NIX32_DIGITS = '0123456789abcdfghijklmnpqrsvwxyz'

/**
 * Abbreviates a store path for a record: the first PATH_PREFIX_BYTES of its 32-character hash part, read as a big-endian base-32 number so
 * that prefixes sort like their paths.
 */
export function pathPrefix(hashPart: string): Uint8Array {
  let value = 0
  // Ten digits are 50 bits, of which 48 are wanted.
  for (const digit of hashPart.slice(0, 10)) value = value * 32 + Math.max(0, NIX32_DIGITS.indexOf(digit))
  const prefix = Buffer.alloc(PATH_PREFIX_BYTES)
  prefix.writeUIntBE(Math.floor(value / 4), 0, PATH_PREFIX_BYTES)
  return prefix
}

/** SHA-256 as 64 lower-case hexadecimal digits: how blobs are named inside the agent. */
export type Digest = string

/** The CID of a file whose bytes have this digest. */
export function fileCid(digest: Digest): CID {
  return CID.createV1(RAW, createMultihash(SHA2_256, fromHex(digest)))
}

/** The CID of an encoded manifest. */
export function manifestCid(bytes: Uint8Array): CID {
  return CID.createV1(DAG_CBOR, createMultihash(SHA2_256, createHash('sha256').update(bytes).digest()))
}

/**
 * What a CID names: the digest of the blob to fetch first, and whether that is a manifest.
 *
 * @throws {WireError} `malformed` for hashes other than SHA-256 and codecs other than raw and dag-cbor.
 */
export function blobOf(cid: CID): { digest: Digest; isManifest: boolean } {
  if (cid.multihash.code !== SHA2_256 || cid.multihash.digest.byteLength !== 32)
    throw new WireError('malformed', `${cid.toString()} is not a SHA-256 CID`)
  if (cid.code !== RAW && cid.code !== DAG_CBOR)
    throw new WireError('malformed', `${cid.toString()} is neither raw nor dag-cbor`)
  return { digest: hexOf(cid.multihash.digest), isManifest: cid.code === DAG_CBOR }
}
