/**
 * The file for an exported root key: the text of root-export.ts in an armored, passphrase-encrypted age file (https://age-encryption.org/v1) that any
 * age tool can decrypt. Commands seal and open it, so that the agent never sees a passphrase, which may also open other files.
 */
import { AgentError, reasonOf } from '../../../base/error.ts'
import { encrypterFor, type KnownPassphrase, PassphraseIdentity, wrongPassphrase } from './passphrase.ts'

/** An export is about 700 bytes. */
export const EXPORT_LENGTH_MAX = 16_384

/** @throws {AgentError} `usage` when the passphrase is too short */
export async function sealRoot(text: string, passphrase: string, workFactor?: number): Promise<string> {
  const { armor } = await import('age-encryption')
  const encrypter = await encrypterFor(passphrase, workFactor)
  return armor.encode(await encrypter.encrypt(text))
}

/** @throws {AgentError} `not-allowed` for a wrong passphrase; `corrupt` if the file is damaged or not an export */
export async function openRoot(armored: string, passphrase: KnownPassphrase): Promise<string> {
  const { armor, Decrypter } = await import('age-encryption')
  const identity = new PassphraseIdentity(passphrase)
  try {
    if (armored.length > EXPORT_LENGTH_MAX) throw new Error('it is too long')
    const decrypter = new Decrypter()
    decrypter.addIdentity(identity)
    return await decrypter.decrypt(armor.decode(armored), 'text')
  } catch (cause) {
    if (identity.isWrong) throw wrongPassphrase(cause)
    throw new AgentError('corrupt', `this is not the export of a root key, or it is damaged: ${reasonOf(cause)}`, {
      cause,
      next: 'Use the complete file written by `agent network export-root`, from -----BEGIN to END-----.',
    })
  }
}
