/**
 * `agent backup`: writes this node's key, networks, certificates, root keys, policies, names, pins, publications and configuration to one
 * encrypted file, from which `agent restore` recreates the node.
 */
import { existsSync } from 'node:fs'
import { link, open, rm } from 'node:fs/promises'
import { dirname } from 'node:path'
import type { CommandLine } from '../../cli/command-line.ts'
import { showSize } from '../../cli/measures.ts'
import { newPassphrase, PASSPHRASE_FILE } from '../../cli/passphrase.ts'
import { AgentError } from '../../error.ts'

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
    if (existsSync(file)) throw exists(file)
    const passphrase = await newPassphrase(terminal, passphraseFile)
    const signal = session.interrupted()
    const { sizeBytes, peerId, files } = await writeBackup(file, passphrase, (words) =>
      client.download('backup', signal, words),
    )
    if (isJson) return terminal.json({ file, sizeBytes, peerId, files })
    terminal.print(`Wrote and verified ${file}: ${files} files of ${peerId}, ${showSize(sizeBytes)}.`)
    terminal.note(
      'Store it on another machine, separately from the passphrase. `agent restore` recreates this node from it.',
    )
  })
}

type Written = { sizeBytes: number; peerId: string; files: number }

/** The file appears only once it is complete and verified, and only its owner can read it. */
async function writeBackup(
  file: string,
  passphrase: string,
  download: (json: { passphrase: string }) => AsyncIterable<Uint8Array>,
): Promise<Written> {
  const partial = `${file}.${process.pid}.new`
  try {
    let sizeBytes = 0
    {
      await using out = await open(partial, 'wx', 0o600)
      for await (const chunk of download({ passphrase })) {
        await out.writeFile(chunk)
        sizeBytes += chunk.byteLength
      }
      await out.sync()
    }
    const { readBackup } = await import('../read.ts')
    const { peerId, files } = await readBackup(partial, passphrase)
    // Never overwrite: the existing file may be an older backup.
    await link(partial, file).catch((cause: NodeJS.ErrnoException) => {
      throw cause.code === 'EEXIST' ? exists(file) : cause
    })
    await using directory = await open(dirname(file), 'r')
    await directory.sync()
    return { sizeBytes, peerId, files: files.length }
  } finally {
    await rm(partial, { force: true })
  }
}

function exists(file: string): AgentError {
  return new AgentError('taken', `${file} exists`, {
    next: 'Choose a new file name, for example one that includes the date.',
  })
}
