/** The entries of a tree, as every version of its pages decodes to them. Paths are as in tree.ts. */
import type { Digest } from './artifact.ts'

export type SizedBlob = { digest: Digest; sizeBytes: number }
export type Block = SizedBlob & { offset: number }

export type FileEntry = {
  type: 'file'
  path: string
  mtimeMs: number
  mode: number
  sizeBytes: number
  /** The digests of its blocks, concatenated. */
  blocks: string
  /** The lengths of its blocks, if it has several. */
  lengths?: number[]
  /** The blob that holds its one block together with others, and the offset there. */
  pack?: Block
}
/** The folder itself has the empty path. */
export type Entry =
  | FileEntry
  | { type: 'directory'; path: string; mtimeMs: number; mode: number }
  | { type: 'link'; path: string; mtimeMs: number; target: string }
export type FileContent = Pick<FileEntry, 'sizeBytes' | 'blocks' | 'lengths'>
