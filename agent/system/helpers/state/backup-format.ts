/**
 * The backup format: a gzipped tar of a node's state without its blobs, encrypted with an age passphrase, so `age -d | tar xz` opens it. The first
 * file, backup.json, identifies the node and lists the other files with their hashes, which reveals damage and truncation.
 *
 * Keys such as `node.key` and databases keep their paths from the state directory, with root keys under `networks/`. The configuration is
 * `config/agent.toml`.
 */
import { z } from 'zod'
import { parseAs } from '../../../../protocols/schema.ts'
import { parseJson } from '../../../base/parse-json.ts'

export const MANIFEST = 'backup.json'
export const CONFIG_FILE = 'config/agent.toml'
/** Holds the networks' root keys and databases. All other directories hold content. */
export const KEY_DIRECTORY = 'networks'
export const MANIFEST_BYTES_MAX = 4 * 1024 * 1024
/** Four for each file, and room for the rest. */
const MANIFEST_VALUES_MAX = 50_000
/** For all files together, against decompression bombs. Allows a 256 MiB database for each of many networks. */
export const BACKUP_BYTES_MAX = 64 * 1024 * 1024 * 1024

/** Allows only the top level, `networks/` and `config/`, so that no name can escape the directory. */
const NAME = /^(?:(?:networks|config)\/)?[A-Za-z0-9][A-Za-z0-9._-]{0,89}$/

const manifestSchema = z.strictObject({
  v: z.literal(1),
  /** The version of the agent that made the backup. */
  version: z.string().max(100),
  peerId: z.string().regex(/^[0-9A-Za-z]{40,70}$/),
  name: z.string().max(128),
  made: z.iso.datetime(),
  /** The highest schema version of each part across all databases. */
  schema: z.record(z.string().max(100), z.int().min(0)),
  files: z
    .array(
      z.strictObject({
        name: z.string().regex(NAME),
        sizeBytes: z.int().min(0),
        sha256: z.string().regex(/^[0-9a-f]{64}$/),
      }),
    )
    .max(9_999),
})

export type BackupManifest = z.infer<typeof manifestSchema>

/** @throws if the text is not a valid manifest */
export function readManifest(text: string): BackupManifest {
  const manifest = parseAs(manifestSchema, parseJson(Buffer.from(text), MANIFEST_VALUES_MAX))
  const names = new Set(manifest.files.map(({ name }) => name))
  if (names.size !== manifest.files.length) throw new Error('it names a file twice')
  if (!names.has('node.key')) throw new Error('it contains no node key')
  return manifest
}
