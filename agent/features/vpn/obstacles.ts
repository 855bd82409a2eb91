/** What `agent doctor` says about other programs that are in the VPN's way: firewalls, other VPNs, and managers of network devices. */
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { CIRCUIT_PORTS, VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { VPN_DEVICE } from '../../base/loopback-names.ts'
import type { Diversion, Firewall } from '../../system/helpers/vpn/wanted.ts'
import type { Check } from '../../tools/api/schemas.ts'

/** By their route tables. */
const OTHER_VPNS: Record<string, { name: string; next: string }> = {
  52: {
    name: 'Tailscale',
    next: 'Run `sudo tailscale set --exit-node=` to leave its exit node, or `sudo tailscale set --accept-routes=false` to drop its subnets.',
  },
  7120: {
    name: 'NetBird',
    next: 'Find its exit node or subnet with `netbird networks list`, and run `netbird networks deselect ID`.',
  },
}

/** Each keeps a file per device in `directory`, named by the device's index. */
const MANAGERS = [
  {
    directory: 'run/NetworkManager/devices',
    managed: /^managed=true$/m,
    message: `NetworkManager manages ${VPN_DEVICE}, and can interrupt the VPN by removing its addresses`,
    command: `printf '[keyfile]\\nunmanaged-devices+=interface-name:${VPN_DEVICE}\\n' | sudo tee /etc/NetworkManager/conf.d/undernet.conf && sudo nmcli general reload conf`,
  },
  {
    directory: 'run/systemd/netif/links',
    managed: /^NETWORK_FILE=/m,
    message: `systemd-networkd manages ${VPN_DEVICE}, and can interrupt the VPN by removing its addresses`,
    command: `printf '[Match]\\nName=${VPN_DEVICE}\\n[Link]\\nUnmanaged=yes\\n' | sudo tee /etc/systemd/network/00-undernet.network && sudo networkctl reload`,
  },
]

/** Only a relay with a public address gains from opening the ports of circuits. */
export function firewallChecks(firewalls: readonly Firewall[], isPublicRelay: boolean): Check[] {
  const ports = isPublicRelay ? `${VPN_PORT},${CIRCUIT_PORTS.first}:${CIRCUIT_PORTS.last}` : String(VPN_PORT)
  return [...Map.groupBy(firewalls, (one) => firewallAdvice(one, ports))].map(([next, all]) => {
    const names = new Set(all.map(({ owner, table }) => owner ?? `the nftables table ${table}`))
    const what = all.some(({ hook }) => hook === 'input')
      ? 'traffic of the VPN'
      : 'what this machine routes for the VPN'
    return warning('vpn.firewall', `${[...names].join(' and ')} blocks ${what}, even if a grant allows it`, next)
  })
}

export function diversionChecks(diversions: readonly Diversion[]): Check[] {
  return [...Map.groupBy(diversions, ({ table }) => table)].map(([table, all]) => {
    const { name, next } = OTHER_VPNS[table] ?? {
      name: `the route table ${table}`,
      next: '`ip rule` shows the rule that leads there. Turn off the VPN that added it.',
    }
    const targets = all.map(({ to }) => ({ members: 'the members', exit: 'the internet' })[to] ?? to)
    return warning('vpn.diverted', `${name} takes the traffic for ${targets.join(', ')} before the VPN gets it`, next)
  })
}

/** The helper sees nothing in /run, so the agent looks. */
export function managerChecks(root: string): Check[] {
  const read = (...path: string[]) => {
    try {
      return readFileSync(join(root, ...path), 'utf8')
    } catch {
      return ''
    }
  }
  const index = read('sys/class/net', VPN_DEVICE, 'ifindex').trim()
  return MANAGERS.filter(({ directory, managed }) => managed.test(read(directory, index))).map(({ message, command }) =>
    warning('vpn.managed', message, `Run \`${command}\`.`),
  )
}

function firewallAdvice({ owner, table, hook }: Firewall, ports: string): string {
  const device = VPN_DEVICE
  if (owner === 'firewalld')
    return `Run \`sudo firewall-cmd --permanent --zone=trusted --add-interface=${device} && sudo firewall-cmd --reload\`.`
  if (owner === 'Docker')
    return `Run \`sudo iptables -I DOCKER-USER -i ${device} -j ACCEPT && sudo iptables -I DOCKER-USER -o ${device} -j ACCEPT\`, and again after each reboot.`
  if (owner === 'ufw')
    return hook === 'input'
      ? `Run \`sudo ufw allow in on ${device} && sudo ufw allow ${ports}/udp\`.`
      : `Run \`sudo ufw route allow in on ${device}\`.`
  return hook === 'input'
    ? `Let ${table} accept the device ${device}, and UDP to ${ports.replace(':', '-').replace(',', ' and ')}.`
    : `Let ${table} forward from and to the device ${device}.`
}

function warning(id: string, message: string, next: string): Check {
  return { id, name: 'VPN', state: 'warning', message, next }
}
