/**
 * `agent backup`: writes this node's key, networks, certificates, root keys, policies, names, pins, publications and configuration to one
 * encrypted file, from which `agent restore` recreates the node.
 */
import { existsSync } from 'node:fs'
import { AgentError } from '../../../base/error.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import { newPassphrase, PASSPHRASE_FILE } from '../../../tools/cli/passphrase.ts'

export function addBackup(line: CommandLine): void {
  const command = line
    .command({
      usage: 'backup <file>',
      summary: 'write an encrypted backup of this node',
      details:
        'It holds the node’s identity, networks, keys, policies, names and configuration. The agent keeps running. Content is not included: anything this node published must be added again or be available from peers. The backup is a tar.gz encrypted with age (age-encryption.org). Anyone with the file and its passphrase can act as this node and controls the networks whose root keys it holds.',
      examples: [
        ['backup node.age', 'asks for a passphrase, twice'],
        ['backup --passphrase-file pass "/backup/$(hostname)-$(date +%F).age"', 'for scripts'],
      ],
    })
    .option(...PASSPHRASE_FILE)
  type Options = { passphraseFile?: string }
  line.asks<[string], Options>(command, async (session, { passphraseFile }, file) => {
    const { client, terminal, isJson } = session
    const { existsError, writeBackup } = await import('../write.ts')
    if (file === '-')
      throw new AgentError('usage', 'a backup cannot go to standard output, because it is read back to verify it', {
        next: 'Name a file: `agent backup node.age`.',
      })
    if (existsSync(file)) throw existsError(file)
    const passphrase = await newPassphrase(terminal, passphraseFile)
    const { sizeBytes, peerId, files } = await writeBackup({
      file,
      passphrase,
      download: (signal) => client.download('backup', signal, {}),
      signal: session.interrupted(),
    })
    if (isJson) return terminal.json({ file, sizeBytes, peerId, files })
    terminal.print(`Wrote and verified ${file}: ${files} files of ${peerId}, ${showSize(sizeBytes)}.`)
    terminal.note(
      'Store it on another machine, separately from the passphrase. `agent restore` recreates this node from it.',
    )
  })
}
