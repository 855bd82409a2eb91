/** Translates a compose project into apps, without asking the agent anything. Whatever cannot be translated is refused, all of it at once. */

import { dirname, resolve } from 'node:path'
import { WireError } from '../../../../protocols/error.ts'
import { encodeApp } from '../../../../protocols/run/app.ts'
import { AgentError } from '../../../base/error.ts'
import { parseImage } from '../images.ts'
import type { AppDraft, DeployRequest } from '../schemas.ts'
import { type Build, buildOf, inputsOf } from './build.ts'
import { translateContainer } from './container.ts'
import { Draft } from './draft.ts'
import { isOn } from './environment.ts'
import { EXTENSION, type Field } from './field.ts'
import { SECTIONS } from './files.ts'
import { type Finding, Findings } from './findings.ts'
import { outsideOf } from './local-file.ts'
import { bindLocalMounts, type LocalMount, type Part, realOf } from './local-mounts.ts'
import { sharedNameOf, translateMounts } from './mounts.ts'
import { appName } from './names.ts'
import { ownerOfNetwork, translateNetwork } from './network.ts'
import { dataOf, type Group, groupsOf, type Wish, wishOf } from './placement.ts'
import { loadProject, type Project, type ProjectChoices } from './project.ts'
import { type Resilience, resilienceOf } from './resilience.ts'
import { pullOf, translateUpdates } from './updates.ts'

/** Stands in for the image when a manifest is measured. */
const LONGEST_IMAGE = { registry: 'r'.repeat(253), repository: 'r'.repeat(239), digest: `sha256:${'0'.repeat(64)}` }

export type Condition = 'started' | 'healthy' | 'completed'

export type PlannedService = {
  /** As the file calls it. */
  service: string
  /** As the network calls it. */
  name: string
  /** With `build`, the image is added once it is built. */
  app: AppDraft
  build: Build | undefined
  replicas: Wish['replicas']
  pull?: DeployRequest['pull']
  /** With `isOptional`, it starts even if that condition is not met. With `restart`, it gets a new container whenever that service does. */
  needs: { service: string; condition: Condition; isOptional?: true; restart?: true }[]
  locals: LocalMount[]
  /** What it mounts of the directory volume. */
  parts: Part[]
}

export type Plan = Resilience & {
  project: string
  /** That of the compose file, without links. */
  directory: string
  /** Each comes after those that it needs. */
  services: PlannedService[]
  groups: Group[]
  /** Apps of services that no chosen profile enables. They are left as they are. */
  disabled: string[]
  /** The volumes with a `name` or `external`. */
  shared: string[]
  notes: Finding[]
  /** COMPOSE_REMOVE_ORPHANS stands for --remove-orphans. */
  removesOrphans: boolean
  /** What the project has read from outside its directory. */
  outside: string[]
  /** The same for builds, which a dry run does not read. */
  builtOutside: string[]
}

/** The project's name is given if it is certain. */
export type Refused = { project: string | undefined; refusals: Finding[] }

export function planProject(choices: ProjectChoices & { node?: string | undefined }): Plan | Refused {
  const findings = new Findings()
  const project = loadProject(choices, findings)
  if (project === undefined) return { project: undefined, refusals: findings.refusals }
  const planned = new Map<string, PlannedService>()
  const wishes = new Map<string, Wish>()
  const origins = new Map<string, string>()
  for (const [service, field] of project.services) {
    const name = appName(project.name, service)
    const twin = planned.values().find((one) => one.name === name)
    if (twin !== undefined) findings.refuse(field.tree, field.key, `${twin.service} is also called ${name}; rename one`)
    const draft = new Draft()
    translateContainer(field, draft, project)
    const locals = translateMounts(field, { service, draft, project, origins })
    translateNetwork(service, field, draft, project)
    translateUpdates(field, draft)
    const { image, build } = sourceOf(field, project)
    const wish = wishOf(field)
    wish.network = ownerOfNetwork(field, project) ?? service
    const app = { ...draft.fields, ...(image && { image }) }
    planned.set(service, {
      service,
      name,
      app,
      build,
      replicas: wish.replicas,
      pull: pullOf(field),
      needs: needsOf(field, project),
      locals,
      parts: [],
    })
    if (wish.replicas !== 0) wishes.set(service, wish)
    field.refuseUnread()
    expectFits(field, draft)
  }
  const { root } = project
  const home = root.get(EXTENSION)?.get('node')?.text
  const services = inOrder(planned, project)
  bindLocalMounts(project.name, services)
  const resilience = resilienceOf(project, services)
  const groups = groupsOf(wishes, choices.node ?? home, (service) => dataOf(planned.get(service), resilience))
  for (const key of ['version', 'name']) root.get(key)
  // As in Docker, what no service uses is not created.
  for (const key of SECTIONS) root.get(key)?.allowUnused()
  root.refuseUnread()
  const { refusals } = findings
  if (refusals.length > 0)
    return { project: refusals.some(({ key }) => key === 'name') ? undefined : project.name, refusals }
  const disabled = project.disabled.map((one) => appName(project.name, one))
  const directory = resolve(choices.files.listedFor ?? dirname(choices.files[0] ?? ''))
  const outside = outsideOf(directory, findings.paths)
  const builtOutside = outsideOf(
    directory,
    services.flatMap(({ build }) => (build ? inputsOf(build) : [])),
  )
  const shared = (root.get('volumes')?.entries() ?? []).flatMap(([key, volume]) => sharedNameOf(volume, key) ?? [])
  const removesOrphans = isOn(root.tree.lookup('COMPOSE_REMOVE_ORPHANS'))
  return {
    project: project.name,
    directory: realOf(directory),
    ...resilience,
    services,
    groups,
    disabled,
    shared,
    notes: findings.notes,
    removesOrphans,
    outside,
    builtOutside,
  }
}

function sourceOf(service: Field, project: Project): { image?: string; build?: Build } {
  const [image, build, platform] = ['image', 'build', 'platform'].map((key) => service.get(key))
  if (platform && !/^(linux\/|$)/.test(platform.text)) platform.refuse('nodes run Linux containers only')
  else platform?.skip('the service goes to a node whose architecture the image supports')
  if (build !== undefined) {
    image?.skip('the image is built, and named after the service')
    return { build: buildOf(build, project) }
  }
  // Docker gives a built image this name, and other services of the file may use it.
  const builder = project.services
    .values()
    .find((one) => one.get('build') && image && one.get('image')?.text === image.text)
  const shared = builder?.get('build')
  if (shared !== undefined) return { build: buildOf(shared, project) }
  if (image === undefined) project.findings.refuse(service.tree, service.key, 'needs `image` or `build`')
  try {
    if (image !== undefined) parseImage(image.text, '')
  } catch (error) {
    if (!(error instanceof AgentError)) throw error
    image?.refuse(error.message)
  }
  return image ? { image: image.text } : {}
}

function needsOf(service: Field, project: Project): PlannedService['needs'] {
  const { services, disabled } = project
  const [owner, mode] = [ownerOfNetwork(service, project), service.get('network_mode')]
  const links = (service.get('links')?.items() ?? []).map((item) => [item.text.replace(/:.*/, ''), item] as const)
  const named = new Map([
    ...(owner && mode ? [[owner, mode] as const] : []),
    ...links,
    ...(service.get('depends_on')?.entries() ?? []),
  ])
  return [...named].flatMap(([name, from]) => {
    const said = from.get('condition')?.text
    const condition = said === 'service_healthy' ? 'healthy' : said?.includes('completed') ? 'completed' : 'started'
    const restarts = from.get('restart')?.flag() && { restart: true as const }
    const isRequired = from.get('required')?.flag() ?? true
    if (services.has(name))
      return [{ service: name, condition, ...restarts, ...(!isRequired && { isOptional: true as const }) }]
    if (!disabled.includes(name)) from.refuse(`there is no service ${name}`)
    else if (isRequired) from.refuse(`${name} belongs to a profile; enable it with --profile`)
    return []
  })
}

function expectFits(service: Field, { fields }: Draft): void {
  try {
    encodeApp({ ...fields, image: LONGEST_IMAGE })
  } catch (error) {
    if (!(error instanceof WireError)) throw error
    service.refuse(`does not fit into one app: ${error.message}`)
  }
}

function inOrder(planned: ReadonlyMap<string, PlannedService>, { services }: Project): PlannedService[] {
  const ordered = new Set<PlannedService>()
  const visit = (service: string, path: readonly string[]) => {
    const one = planned.get(service)
    if (one === undefined || ordered.has(one)) return
    if (path.includes(service)) {
      const field = services.get(service)
      const circle = [...path.slice(path.indexOf(service)), service].join(' -> ')
      ;(field?.get('depends_on') ?? field)?.refuse(`goes in a circle: ${circle}`)
      return
    }
    for (const need of one.needs) visit(need.service, [...path, service])
    if (one.app.restart === 'always' && isAwaited(service, planned))
      services
        .get(service)
        ?.get('restart')
        ?.refuse('another service waits for this one to complete, which it never would')
    ordered.add(one)
  }
  for (const service of planned.keys()) visit(service, [])
  return [...ordered]
}

function isAwaited(service: string, planned: ReadonlyMap<string, PlannedService>): boolean {
  return planned
    .values()
    .some(({ needs }) => needs.some((one) => one.service === service && one.condition === 'completed'))
}
