/** `agent install --dns`: makes systemd-resolved ask the agent for service names, which may then use ports below 1024. */

import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { type AgentError, reasonOf } from '../../../../base/error.ts'
import { DNS_FILTER_PLACE, RESOLVER_PLACE } from '../../../../base/loopback-names.ts'
import { socketsOn } from '../../../../linux/sockets/bound-sockets.ts'
import { createUserCommand } from '../../../../system/install/account.ts'
import { type Wanted, wholeFile } from '../../../../system/install/change.ts'
import type { Installation } from '../../../../system/install/installation.ts'
import { launcherOf, must, RELOAD, RESTART_AGENT, runCommand } from '../../../../system/install/machine.ts'
import type { ClientPart, Preparation } from '../../../../system/install/parts.ts'
import { numeric, PROTOCOLS, portRefusal, unheldPort } from '../../../../system/install/ports.ts'
import type { Root } from '../../../../system/install/root.ts'
import { accountOf, removeUser } from '../../../../system/install/service.ts'
import { fixedAddress, serviceConfig } from '../../../../system/install/service-config.ts'
import { RESOLVER_UNIT } from '../../../../system/systemd/unit.ts'
import { hasService, LOW_PORTS_CONF } from '../../../../tools/config/paths.ts'
import { NAMES_KEYS } from '../keys.ts'
import {
  DNS_FILTER_SYSUSERS,
  DNS_FILTER_UNIT,
  DNS_FILTER_USER,
  dnsFilterServiceUnit,
  dnsFilterSocketUnit,
  FILTER_SOCKET_FILE,
} from './dns-filter-unit.ts'
import {
  DNS_UNIT,
  DNSMASQ_CONF,
  dnsUnit,
  GLOBAL_DNS,
  MANUAL_DNS_FILE,
  RESOLVED_CONF,
  RESOLVED_DIRECTORY,
  RESOLVED_UNIT,
  resolvedDropIn,
  WITHOUT_RESOLVED,
  ZONES_UNIT,
  zonesSocketUnit,
  zonesUnit,
} from './dns-unit.ts'
import {
  LOW_PORTS_UNIT,
  lowPortsDropIn,
  lowPortsServiceUnit,
  lowPortsSocketUnit,
  resolverSocketUnit,
} from './low-ports-unit.ts'

const DNS_UNIT_FILE = `/etc/systemd/system/${DNS_UNIT}`
const DNS_UNIT_LINK = `/etc/systemd/system/${RESOLVED_UNIT}.wants/${DNS_UNIT}`
const RESOLVED_DROP_IN = `/etc/systemd/system/${RESOLVED_UNIT}.d/undernet.conf`
const ZONES_SOCKET_FILE = `/etc/systemd/system/${ZONES_UNIT}.socket`
const ZONES_UNIT_FILE = `/etc/systemd/system/${ZONES_UNIT}.service`
const LOW_PORTS_SOCKET_FILE = `/etc/systemd/system/${LOW_PORTS_UNIT}.socket`
const LOW_PORTS_UNIT_FILE = `/etc/systemd/system/${LOW_PORTS_UNIT}.service`
const RESOLVER_FILE = `/etc/systemd/system/${RESOLVER_UNIT}`
const FILTER_UNIT_FILE = `/etc/systemd/system/${DNS_FILTER_UNIT}.service`
const HELPER_UNITS = [LOW_PORTS_UNIT, DNS_FILTER_UNIT].flatMap((name) => [`${name}.socket`, `${name}.service`])
const LOW_PORTS_FILES = [
  LOW_PORTS_CONF,
  LOW_PORTS_SOCKET_FILE,
  LOW_PORTS_UNIT_FILE,
  RESOLVER_FILE,
  FILTER_SOCKET_FILE,
  FILTER_UNIT_FILE,
]

const UNIT_FILES = [DNS_UNIT_FILE, DNS_UNIT_LINK, RESOLVED_DROP_IN, ZONES_SOCKET_FILE, ZONES_UNIT_FILE]

export const dnsPart: ClientPart = {
  name: 'dns',
  help: {
    install: 'let systemd-resolved resolve service names through the agent',
    uninstall: 'remove only the systemd-resolved settings',
  },
  question: 'This lets programs resolve service names. Continue?',
  byDefault: {
    optOutHelp: 'do not set up service names',
    summary: 'service names (systemd-resolved asks the agent, whose names may use ports below 1024)',
    noteIfAbsent: WITHOUT_RESOLVED,
  },
  installed: { marker: DNS_UNIT_FILE, files: dnsFiles },
  restarts: [
    // Before systemd forgets how to stop a removed unit.
    { paths: [DNS_UNIT_FILE], command: ['systemctl', 'stop', DNS_UNIT] },
    { paths: LOW_PORTS_FILES, command: ['systemctl', 'stop', RESOLVER_UNIT, ...HELPER_UNITS] },
    { paths: [...UNIT_FILES, ...LOW_PORTS_FILES], command: RELOAD },
    // Until the reload, a restart of the agent would bring a removed helper back.
    { paths: LOW_PORTS_FILES, command: ['systemctl', 'stop', ...HELPER_UNITS], isAfterReload: true },
    {
      paths: [DNS_UNIT_FILE, DNS_UNIT_LINK, RESOLVED_CONF, RESOLVED_DROP_IN],
      command: ['systemctl', 'try-restart', RESOLVED_UNIT],
      isAfterReload: true,
    },
    { paths: LOW_PORTS_FILES, command: RESTART_AGENT },
  ],
  isHere: hasResolved,
  unheldPort: unheldDnsPort,

  async settings(_agent, root) {
    fixedAddress('dns', serviceConfig(root, NAMES_KEYS).dns)
    const globalNotes = root.stat(RESOLVED_CONF) === undefined ? [] : [`${GLOBAL_DNS.message}. ${GLOBAL_DNS.next}`]
    return {
      wanted: dnsFiles(root),
      notes: hasResolved(root) ? globalNotes : [WITHOUT_RESOLVED],
      prepare: () => filterUser(root),
    }
  },

  refreshed: async (root) => ({
    wanted: root.has(DNS_UNIT_FILE) ? dnsFiles(root) : [],
    notes: [],
    prepare: () => filterUser(root),
  }),

  removal: ({ session, root, manifest, isWhole }) => ({
    hasRemains: manifest.get(DNS_FILTER_USER) !== undefined,
    // The user owns nothing, so a failure must not keep the package from being removed.
    finish: () =>
      removeUser(root, runCommand, manifest, DNS_FILTER_USER).catch((error: unknown) =>
        session.terminal.note(
          `Warning: ${reasonOf(error)}`,
          `To remove that user later: sudo userdel ${DNS_FILTER_USER}`,
        ),
      ),
    notes: [DNSMASQ_CONF, MANUAL_DNS_FILE]
      .filter((file) => existsSync(join(root.directory, file)))
      .map(
        (file) =>
          `${file} may still point at a port that this closes. Delete it${isWhole ? '' : ', or replace it with the new output of `agent dns-conf`'}.`,
      ),
  }),
}

/** Creates the DNS filter's user, if it is missing. */
function filterUser(root: Root): Preparation | undefined {
  if (accountOf(root, DNS_FILTER_USER) !== undefined) return undefined
  const createUser = createUserCommand(root, DNS_FILTER_SYSUSERS)
  return {
    commands: [createUser],
    async run(steps, { manifest }) {
      manifest.record({ kind: 'user', path: DNS_FILTER_USER, part: 'dns' })
      await must(runCommand, createUser)
      return steps
    },
  }
}

function hasResolved(root: Root): boolean {
  return root.stat(RESOLVED_DIRECTORY) !== undefined
}

async function unheldDnsPort({ root, manifest, options }: Installation): Promise<AgentError | undefined> {
  // An update of the resolver's files names only root's ports, and a preview may come before the service exists.
  if ((manifest.has('dns') && !options.dns) || (options.dryRun && !hasService())) return undefined
  const { dns } = serviceConfig(root, NAMES_KEYS)
  if (!dns?.port) return undefined
  const unheld = await unheldPort([numeric(dns)])
  if (unheld !== undefined) return unheld
  // The units that hold these ports come with the part. Some machines let users bind low ports.
  for (const place of [RESOLVER_PLACE, DNS_FILTER_PLACE]) {
    const other = PROTOCOLS.flatMap((protocol) => socketsOn(protocol, place)).find(({ uid }) => uid !== 0)
    if (other !== undefined) return portRefusal(place, other.uid)
  }
  return undefined
}

function dnsFiles(root: Root): Wanted[] {
  const part = 'dns'
  const launcher = launcherOf(root)
  return [
    wholeFile(part, DNS_UNIT_FILE, dnsUnit()),
    wholeFile(part, ZONES_SOCKET_FILE, zonesSocketUnit()),
    wholeFile(part, ZONES_UNIT_FILE, zonesUnit()),
    { kind: 'link', part, path: DNS_UNIT_LINK, target: DNS_UNIT_FILE },
    wholeFile(part, RESOLVER_FILE, resolverSocketUnit()),
    wholeFile(part, LOW_PORTS_SOCKET_FILE, lowPortsSocketUnit()),
    wholeFile(part, LOW_PORTS_UNIT_FILE, lowPortsServiceUnit(launcher)),
    wholeFile(part, FILTER_SOCKET_FILE, dnsFilterSocketUnit()),
    wholeFile(part, FILTER_UNIT_FILE, dnsFilterServiceUnit(launcher)),
    wholeFile(part, LOW_PORTS_CONF, lowPortsDropIn()),
    wholeFile(part, RESOLVED_DROP_IN, resolvedDropIn()),
  ]
}
