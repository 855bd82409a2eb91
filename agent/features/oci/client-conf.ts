/**
 * Settings that point container engines at the agent. Pure, so the command line can build them itself rather than trust the agent's.
 *
 * containerd: docs/hosts.md. podman, skopeo, buildah: containers-registries.conf(5). docker: daemon.json, which mirrors docker.io only.
 */
import { PODMAN_CONF } from '../../tools/config/paths.ts'
import { seemsToHaveToken } from '../../tools/config/url-token.ts'
import { registryPrefix } from './keys.ts'
import type { MirroredRegistry, OciConf } from './schemas.ts'

type ClientConf = Pick<OciConf, 'files' | 'next'>

const DOCKER_PREFIX = 'docker.io'
const OCI_CONFS = { containerd: containerdConf, podman: podmanConf, docker: dockerConf }

/** `url` is the agent's, on loopback. */
export function ociConf(program: OciConf['program'], url: string, registries: readonly MirroredRegistry[]): OciConf {
  return { program, url, registries: [...registries], ...OCI_CONFS[program](url, registries) }
}

/** Parses a configured URL such as `https://registry-1.docker.io?prefix=docker.io`. */
export function mirroredRegistry(configured: string): MirroredRegistry {
  const url = new URL(configured)
  const prefix = registryPrefix(url)
  url.search = ''
  return { prefix, url: url.href.replace(/\/$/, '') }
}

function containerdConf(url: string, registries: readonly MirroredRegistry[]): ClientConf {
  const directory = '/etc/containerd/certs.d'
  const mirrors = registries.map((registry) => ({
    path: `${directory}/${registry.prefix}/hosts.toml`,
    // Every user can read this file. Without `server`, containerd falls back to the registry's own name.
    lines: [
      ...(seemsToHaveToken(registry.url) ? [] : [`server = ${quoted(registry.url)}`, '']),
      `[host.${quoted(url)}]`,
      '  capabilities = ["pull", "resolve"]',
    ],
  }))
  const own = {
    path: `${directory}/${hostOf(url)}/hosts.toml`,
    lines: [`server = ${quoted(url)}`, '', `[host.${quoted(url)}]`, '  capabilities = ["pull", "resolve", "push"]'],
  }
  const cri = {
    path: '/etc/containerd/config.toml',
    lines: ['[plugins."io.containerd.grpc.v1.cri".registry]', `  config_path = ${quoted(directory)}`],
  }
  return {
    files: [cri, ...mirrors, own],
    next: `sudo systemctl restart containerd; with ctr: --hosts-dir ${directory}`,
  }
}

function podmanConf(url: string, registries: readonly MirroredRegistry[]): ClientConf {
  const host = hostOf(url)
  const lines = [
    '[[registry]]',
    `location = ${quoted(host)}`,
    'insecure = true',
    ...registries.flatMap(({ prefix }) => [
      '',
      '[[registry]]',
      `prefix = ${quoted(prefix)}`,
      `location = ${quoted(prefix)}`,
      '',
      '[[registry.mirror]]',
      `location = ${quoted(`${host}/${prefix}`)}`,
      'insecure = true',
    ]),
  ]
  return {
    files: [{ path: PODMAN_CONF, lines }],
    next: `podman pull ${host}/NETWORK/REPOSITORY:TAG`,
  }
}

function dockerConf(url: string, registries: readonly MirroredRegistry[]): ClientConf {
  const isMirrored = registries.some(({ prefix }) => prefix === DOCKER_PREFIX)
  const settings = { ...(isMirrored && { 'registry-mirrors': [url] }), 'insecure-registries': [hostOf(url)] }
  const next = isMirrored
    ? 'sudo systemctl restart docker'
    : `sudo systemctl restart docker; to mirror docker.io, add it to \`registries\` of the agent with ?prefix=${DOCKER_PREFIX}`
  return {
    files: [{ path: '/etc/docker/daemon.json', lines: JSON.stringify(settings, undefined, 2).split('\n') }],
    next,
  }
}

function hostOf(url: string): string {
  return new URL(url).host
}

/** Quotes a TOML string. */
function quoted(text: string): string {
  return JSON.stringify(text)
}
