/** The results that `agent build` and `agent up` have taken from other members. This node's tags and apps go on using them after such a member is revoked. */

import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Tag } from '../../oci/names.ts'
import type { Registry } from '../../oci/registry.ts'
import type { RepositoryName } from '../../oci/repositories/repositories.ts'

/** Listed in one warning. */
const NAMED_MAX = 5

const STEPS = [
  `CREATE TABLE borrowed_builds (
     network TEXT NOT NULL, path TEXT NOT NULL, tag TEXT NOT NULL, digest TEXT NOT NULL, builder BLOB NOT NULL, PRIMARY KEY (network, path, tag)
   ) STRICT`,
  // An app goes on using an image after its tag has moved to another.
  `CREATE TABLE borrowed_images (
     network TEXT NOT NULL, path TEXT NOT NULL, tag TEXT NOT NULL, digest TEXT NOT NULL, builder BLOB NOT NULL, PRIMARY KEY (network, path, tag, digest)
   ) STRICT;
   INSERT INTO borrowed_images SELECT * FROM borrowed_builds;
   DROP TABLE borrowed_builds`,
]

export type Users = {
  networks: Pick<RunningNetworks, 'closed'>
  registry: Pick<Registry, 'tags'>
  /** The digests of the images of a network's apps, as far as this node knows them. */
  imagesInUse: (network: string) => Set<string>
}
type Row = { path: RepositoryName['path']; tag: Tag; digest: string; builder: Uint8Array }

export class BorrowedBuilds {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'borrowed-builds', STEPS)
    this.#db = db
  }

  /** `builder` is the member's key. */
  note({ space, path }: RepositoryName, tag: Tag, digest: string, builder: Uint8Array): void {
    this.#db.prepare('REPLACE INTO borrowed_images VALUES (?, ?, ?, ?, ?)').run(space, path, tag, digest, builder)
  }

  forget(network: string): void {
    this.#db.prepare('DELETE FROM borrowed_images WHERE network = ?').run(network)
  }

  warnings({ networks, registry: { tags }, imagesInUse }: Users): Warning[] {
    return networks.closed().flatMap((network) => {
      const rows = this.#db.prepare('SELECT * FROM borrowed_images WHERE network = ?').all(network.id) as Row[]
      const lapsed = rows.filter(({ builder }) => !network.allows(builder, 'content:sign'))
      if (lapsed.length === 0) return []
      const running = imagesInUse(network.id)
      const names = lapsed
        .filter(
          ({ path, tag, digest }) => tags.of(network).get(path, tag)?.body.digest === digest || running.has(digest),
        )
        .map(({ path, tag }) => `${network.name}/${path}${tag.startsWith('build-') ? '' : `:${tag}`}`)
      const images = [...new Set(names)]
      if (images.length === 0) return []
      return {
        code: 'build.builder_lapsed',
        message: `these images were built by a member whose builds are no longer trusted: ${images.slice(0, NAMED_MAX).join(', ')}${images.length > NAMED_MAX ? ', …' : ''}`,
        next: 'Run `agent build` or `agent up` for them again, and deploy the apps that use them.',
      }
    })
  }
}
