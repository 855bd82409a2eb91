/** Which local copies an artifact that was chosen by its hash may use. */
import { expect, it } from 'vitest'
import { type LocalCopies, reusableIn } from '../../../agent/artifacts/local-copies.ts'

it.each([[['home']], [[]]])(
  'a manifest in the networks %j unlocks local files, unless it came as a layer',
  (networks) => {
    const unlocks = (isLayer: boolean) => {
      const content = {
        blobs: { index: { pins: () => ['some'] } },
        holdings: { networksOf: () => networks },
        isFileIn: (digest: string, network: string) => network === 'home' && (digest === 'file' || !isLayer),
        pins: { pinnedFor: () => (isLayer ? undefined : {}) },
      }
      return reusableIn(content as unknown as LocalCopies, 'open', 'manifest')('file')
    }
    expect([false, true].map(unlocks)).toEqual([true, false])
  },
)
