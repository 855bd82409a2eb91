/**
 * Which directories a compose project is deployed from: a view of the `project` records. A project's name counts for the whole network, and by
 * default is only that of a directory, so two unrelated projects can easily have the same. This guards against mistakes; grants guard against members.
 */
import { LEASE_MS_MAX } from '../../../../protocols/records/record.ts'
import {
  DIRECTORIES_MAX,
  LIST_MAX,
  PROJECT_KIND,
  type ProjectBody,
  projectBody,
} from '../../../../protocols/run/project.ts'
import { safeParseAs } from '../../../../protocols/schema.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Site } from '../deploy.ts'
import type { ProjectClaim, ProjectView } from './schemas.ts'

type Claim = ProjectBody & { peerId: string }
type ProjectSite = Pick<Site, 'directory' | 'hosts' | 'volumes' | 'dataPlaces'>

export class Projects implements Disposable {
  readonly #network: ClosedNetwork
  readonly #renewing: Disposable

  constructor(network: ClosedNetwork) {
    this.#network = network
    this.#renewing = network.renew(PROJECT_KIND, LEASE_MS_MAX)
  }

  [Symbol.dispose](): void {
    this.#renewing[Symbol.dispose]()
  }

  /** What its last deployment has said. */
  latest(project: string): ProjectBody | undefined {
    return this.#claimsOf(project)[0]
  }

  /** Notes that a directory of this machine stands for the project. @throws {AgentError} `taken` if only others do */
  claim(site: ProjectSite, request: ProjectClaim): ProjectView {
    const { project, directory, dryRun } = request
    const { self, records } = this.#network
    const isOwn = (volume: string) => volume.startsWith(`${project}--`)
    const replicated = site.volumes.names()
    const plain = site.dataPlaces.find(project, isOwn).map(({ volume }) => volume)
    const volumes = [...new Set([...plain, ...replicated.filter(isOwn)])]
    const exists = volumes.length > 0 || site.directory.list().some((one) => one.project === project)
    const all = this.#claimsOf(project)
    const claims = exists ? all : []
    const own = claims.find(({ peerId }) => peerId === self)
    if (!own?.directories.includes(directory)) this.#expectFree(site, request, claims)
    const [last] = claims
    const written = [...new Set([...(request.written ?? []), ...(last?.written ?? [])])].slice(0, LIST_MAX)
    const nowMs = Math.max(Date.now(), ...all.map(({ updatedMs }) => updatedMs + 1))
    const body: ProjectBody = {
      createdMs: last?.createdMs ?? nowMs,
      directories: [...new Set([directory, ...(own?.directories ?? [])])].slice(0, DIRECTORIES_MAX),
      updatedMs: nowMs,
      apps: request.apps ?? last?.apps ?? [],
      changed: request.changed ?? last?.changed ?? [],
      sentTo: request.sentTo ?? last?.sentTo ?? [],
      written,
    }
    if (!dryRun) records.put({ kind: PROJECT_KIND, name: project, body, leaseMs: LEASE_MS_MAX })
    return { volumes, replicated, written }
  }

  #expectFree(
    { directory, hosts }: ProjectSite,
    { project, adopt, apps = [] }: ProjectClaim,
    claims: readonly Claim[],
  ): void {
    const instances = directory.list().filter((one) => one.project === project)
    // Without a record, the instances still tell which members have deployed them.
    const owners = claims.length > 0 ? claims : instances.map((one) => ({ peerId: one.placedBy ?? one.peerId }))
    const [first] = owners
    if (first === undefined || adopt === 'always') return
    if (claims.length === 0 && owners.some(({ peerId }) => peerId === this.#network.self)) return
    const isOffline = ({ peerId }: { peerId: string }) => !hosts.isOnline(peerId)
    const names = instances.length > 0 ? instances.map(({ name }) => name) : (claims[0]?.apps ?? [])
    const isAlike = names.every((name) => apps.includes(name))
    if (adopt === 'offline' && isAlike && (instances.some(isOffline) || owners.every(isOffline))) return
    const where = claims[0]?.directories[0]?.concat(' on ') ?? ''
    throw new AgentError(
      'taken',
      `the project ${project} was deployed from ${where}${this.#network.nameOf(first.peerId)}`,
      {
        next: `Nothing was changed. If this directory is that project, add \`-p ${project}\` once. If it is another, give it its own \`name:\` in the compose file.`,
      },
    )
  }

  /** Those of the newest project of that name, the last updated first. */
  #claimsOf(project: string): Claim[] {
    const all = [...this.#network.records.list(PROJECT_KIND, project)].flatMap(({ publisher, body }) => {
      const said = safeParseAs(projectBody, body).data
      return said === undefined ? [] : { ...said, peerId: peerIdOf(publisher) }
    })
    const newestMs = Math.max(...all.map(({ createdMs }) => createdMs))
    return all.filter(({ createdMs }) => createdMs === newestMs).sort((a, b) => b.updatedMs - a.updatedMs)
  }
}
