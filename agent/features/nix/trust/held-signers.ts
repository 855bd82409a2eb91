/**
 * Judges pushed paths by the keys that are trusted now. A member's key is forgotten once its records have gone, so the keys that
 * pushed paths rely on are saved. They count for those paths alone, and only while their member may sign.
 */
import { fromHex } from '../../../../protocols/hex.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import type { PublishedPath } from '../closures.ts'
import { signerOf } from '../formats/signing.ts'
import type { PathInfo } from '../store/nix-store.ts'
import { MemberSigners } from './member-signers.ts'
import type { MemberKey, TrustedKeys, Verdict } from './trust.ts'

const SCHEMA = [
  `CREATE TABLE nix_signers (
     network TEXT NOT NULL, member TEXT NOT NULL, key TEXT NOT NULL, PRIMARY KEY (network, member, key)
   ) STRICT, WITHOUT ROWID`,
]

type Deps = {
  db: Database
  networks: Pick<RunningNetworks, 'closed' | 'getClosed'>
  trust: Pick<TrustedKeys, 'judgeInAny'>
  /** The keys that members who may sign name now. */
  signersIn: (network: string) => readonly MemberKey[]
  /** See trusted-networks.ts. */
  isTrusted: (network: string) => boolean
}

export class HeldSigners {
  readonly #deps: Deps
  readonly #saved: MemberSigners

  constructor(deps: Deps, now?: () => number) {
    migrate(deps.db, 'nix-signers', SCHEMA)
    this.#deps = deps
    const rows = deps.db.prepare('SELECT member, key FROM nix_signers WHERE network = ?')
    const savedIn = ({ id }: { id: string }) =>
      rows.all(id).map(({ member, key }) => ({ publisher: fromHex(member as string), signers: [key as string] }))
    this.#saved = new MemberSigners(deps.networks, savedIn, now)
  }

  /** `pushedTo` is the id of the network that the path is pushed to, whose signers count too. Without it, the verdict is for the local Nix. */
  judge(path: PublishedPath, pushedTo?: string): Verdict {
    const { trust, signersIn } = this.#deps
    const keys = this.#counted(pushedTo).map(({ id }) => {
      const named = signersIn(id)
      const isReplaced = ({ member, text }: MemberKey) => {
        const own = named.filter((one) => one.member === member)
        return own.length > 0 && !own.some((one) => one.text === text)
      }
      return [...named, ...this.#saved.in(id).filter((key) => !isReplaced(key))]
    })
    return trust.judgeInAny(path, keys)
  }

  /** Call for each path that is pushed. */
  save({ signatures }: Pick<PathInfo, 'signatures'>, pushedTo?: string): void {
    const { db, signersIn } = this.#deps
    const names = new Set(signatures.map(signerOf))
    for (const { id } of this.#counted(pushedTo))
      for (const { name, member, text } of signersIn(id))
        if (member !== undefined && names.has(name))
          db.prepare('INSERT OR IGNORE INTO nix_signers VALUES (?, ?, ?)').run(id, member, text)
    this.#saved.refresh()
  }

  #counted(pushedTo: string | undefined) {
    return this.#deps.networks.closed().filter(({ id }) => id === pushedTo || this.#deps.isTrusted(id))
  }
}
