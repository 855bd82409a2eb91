/** Reads the `options` of the logging drivers `json-file` and `local`. Their size and number of files make the quota of the service's log. */
import { LOG_BYTES } from '../../../../protocols/run/app.ts'
import type { Draft } from './draft.ts'
import type { Field } from './field.ts'

/** Docker's, for what the options leave out. */
const DEFAULTS = { local: { sizeBytes: 20 * 2 ** 20, files: 5 }, other: { sizeBytes: undefined, files: 1 } }

export function readLogOptions(logging: Field, draft: Draft): void {
  const options = logging.get('options')
  const [size, files] = [options?.get('max-size'), options?.get('max-file')]
  for (const [key, option] of options?.entries() ?? [])
    if (key !== 'max-size' && key !== 'max-file') option.skip('the node keeps the log itself; `agent logs` shows it')
  if (files !== undefined && !/^[1-9]\d{0,8}$/.test(files.text)) return void files.refuse('must be a number, 1 or more')
  const from = size ?? files
  if (from === undefined) return
  const defaults = DEFAULTS[logging.get('driver')?.text === 'local' ? 'local' : 'other']
  if (size?.text === '-1' || (size ?? defaults.sizeBytes) === undefined)
    return void from.skip('without a max-size, the log gets the node’s usual room')
  const sizeBytes = size === undefined ? defaults.sizeBytes : size.bytes()
  if (sizeBytes === undefined) return
  const wantedBytes = sizeBytes * Number(files?.text ?? defaults.files)
  draft.set(from, 'logBytes', Math.min(Math.max(wantedBytes, LOG_BYTES.min), LOG_BYTES.max))
}
