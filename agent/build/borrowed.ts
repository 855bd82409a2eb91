/** The results that `agent build` and `agent up` have taken from other members. This node's tags and apps go on using them after such a member is revoked. */
import type { Warning } from '../api/schemas.ts'
import type { RunningNetworks } from '../networks/networks.ts'
import type { Tag } from '../oci/names.ts'
import type { Registry } from '../oci/registry.ts'
import type { RepositoryName } from '../oci/repositories.ts'
import type { RunSite } from '../run/requests.ts'
import { type Database, migrate } from '../state/database.ts'

/** Listed in one warning. */
const NAMED_MAX = 5

const STEPS = [
  `CREATE TABLE borrowed_builds (
     network TEXT NOT NULL, path TEXT NOT NULL, tag TEXT NOT NULL, digest TEXT NOT NULL, builder BLOB NOT NULL, PRIMARY KEY (network, path, tag)
   ) STRICT`,
]

type Users = {
  networks: Pick<RunningNetworks, 'closed'>
  registry: Pick<Registry, 'tags'>
  siteOf: (network: string) => RunSite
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
    this.#db.prepare('REPLACE INTO borrowed_builds VALUES (?, ?, ?, ?, ?)').run(space, path, tag, digest, builder)
  }

  forget(network: string): void {
    this.#db.prepare('DELETE FROM borrowed_builds WHERE network = ?').run(network)
  }

  warnings({ networks, registry: { tags }, siteOf }: Users): Warning[] {
    return networks.closed().flatMap((network) => {
      const rows = this.#db.prepare('SELECT * FROM borrowed_builds WHERE network = ?').all(network.id) as Row[]
      const isRun = (digest: string) =>
        siteOf(network.id)
          .directory.list()
          .some(({ source }) => source.endsWith(digest))
      const images = rows
        .filter(({ builder }) => !network.allows(builder, 'content:sign'))
        .filter(({ path, tag, digest }) => tags.of(network).get(path, tag)?.body.digest === digest || isRun(digest))
        .map(({ path, tag }) => `${network.name}/${path}${tag.startsWith('build-') ? '' : `:${tag}`}`)
      if (images.length === 0) return []
      return {
        code: 'build.builder_lapsed',
        message: `these images were built by a member whose builds are no longer trusted: ${images.slice(0, NAMED_MAX).join(', ')}${images.length > NAMED_MAX ? ', …' : ''}`,
        next: 'Run `agent build` or `agent up` for them again, and deploy the apps that use them.',
      }
    })
  }
}
