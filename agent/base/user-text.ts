/** Turns the files that people write into text, however their editor saved them. Every reader of such a file decodes it here. */
import { legacyHookDecode } from '@exodus/bytes/encoding-lite.js'

/** UTF-8, or UTF-16 if a byte order mark says so; the mark is removed. This is https://encoding.spec.whatwg.org/#decode. */
export function decodeText(bytes: Uint8Array): string {
  return legacyHookDecode(bytes)
}

export function splitLines(text: string): string[] {
  return text.split(/\r\n?|\n/)
}

/** For values that would be wrong without anybody noticing. Continues a sentence that starts with the value's place; undefined if it is sound. */
export function encodingFault(value: string): string | undefined {
  return value.includes('\0') || value.includes('\uFFFD') ? 'is not UTF-8 text; save the file as UTF-8' : undefined
}
