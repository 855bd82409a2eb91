/** A machine with the service installed, as its users see it. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { Bundle } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { type Box, Boxes } from '../boxes.ts'

/** In a session that began before she joined any group. */
const AS_ANN = 'setpriv --reuid=ann --regid=ann --clear-groups env -C / HOME=/tmp'

describe('the installed service', needs('namespaces', 'systemd', 'curl'), () => {
  const stack = new AsyncDisposableStack()
  let box: Box
  const prints = async (line: string, code = 0) => {
    const outcome = await box.type(line)
    expect(outcome.code, outcome.stderr).toBe(code)
    return outcome.stdout + outcome.stderr
  }

  beforeAll(async () => {
    const bundle = stack.use(await Bundle.build())
    box = stack.use(await Boxes.start(['nas'])).get('nas')
    await prints(`useradd -U ann && SUDO_USER=ann ${process.execPath} ${bundle.entry} install`)
  })
  afterAll(() => stack.disposeAsync())

  it('lets in the user who installed it without a new login, and only while she is in the group', async () => {
    await prints('chgrp -R undernet /run/undernet && chmod 750 /run/undernet')
    expect(await prints(`${AS_ANN} agent nix-conf`)).toContain('127.0.0.1:7478')
    expect(await prints(`gpasswd -d ann undernet && ${AS_ANN} agent status`, 4)).toContain('sudo usermod -aG')
  })

  it('lists the DNS zones of the networks that it is in', async () => {
    const fifo = '/run/undernet-dns-zones.fifo'
    const zonesAfter = (command: string) =>
      prints(
        `mkfifo ${fifo} && exec 3<>${fifo} && ${command} &>/dev/null && read -u 3 && rm ${fifo} && cat /run/undernet/dns-zones`,
      )
    expect(await zonesAfter('agent network create home')).toBe('home.internal\n')
    expect(await zonesAfter('agent network leave home --force')).toBe('')
  })

  it('tells a browser what it is', async () => {
    expect(await prints('curl -fsS http://127.0.0.1:7478/')).toContain('agent dashboard')
  })

  it('keeps its settings when Determinate Nix replaces nix.conf, and removes them again', async () => {
    const replace = `mkdir -p /etc/nix && echo '!include nix.custom.conf' >/etc/nix/nix.conf`
    await prints(`${replace} && agent install --nix && ${replace} && grep -q 7478/nix /etc/nix/nix.custom.conf`)
    await prints('agent uninstall --nix && ! grep -rs 7478 /etc/nix && : >/etc/nix/nix.conf')
  })

  it('makes Nix trust no agent that has not restarted, since its sandbox may not hide nix-daemon', async () => {
    const systemctl = String.raw`printf '#!/bin/sh\n[ $1 != try-restart ] && exec %s "$@"' $(command -v systemctl)`
    const stuck = `mkdir -p /tmp/stuck && ${systemctl} >/tmp/stuck/systemctl && chmod +x /tmp/stuck/* && PATH=/tmp/stuck:$PATH`
    expect(await prints(`${stuck} agent install --nix`, 1)).toContain('the agent did not restart')
    await prints('! grep -s trusted-public-keys /etc/nix/nix.conf')
  })

  it('undoes what Nix trusts even if a helper cannot be stopped, and a refresh does not bring it back', async () => {
    const manifest = '/var/lib/undernet-install/manifest.json'
    const run = `{ "kind": "file", "path": "/etc/x", "part": "run", "how": "whole", "before": null, "ours": [] },`
    await prints(`agent install --nix && sed -i 's|"entries": \\[|&${run}|' ${manifest}`)
    // The setup for --run is removed with rm, and only once the agent can no longer interfere.
    const rm = String.raw`printf '#!/bin/sh\nsystemctl is-active undernet >/dev/null || echo inactive; exit 1' >/tmp/broken/rm`
    const broken = `mkdir -p /tmp/broken && ${rm} && chmod +x /tmp/broken/rm && PATH=/tmp/broken:$PATH`
    expect(await prints(`${broken} agent uninstall`, 1)).toMatch(
      /cannot delete \/run\/undernet-containers.*\s+inactive/,
    )
    await prints('agent install --refresh && ! grep -s 7478 /etc/nix/nix.conf')
  })

  it('neither edits nor believes a nix.conf that a user controls, and keeps nix-daemon hidden', async () => {
    const hidden = '/etc/systemd/system/undernet.service.d/nix-daemon.conf'
    await prints(`mkdir -p $(dirname ${hidden}) && touch ${hidden} && agent install --nix --force`)
    await prints('sed -i s/:7478/:7000/ /etc/nix/nix.conf')
    expect(await prints('agent doctor --json || true')).toContain('127.0.0.1:7000')
    await prints('chown ann /etc/nix/nix.conf')
    expect(await prints('agent status --json; agent doctor --json || true')).not.toContain('127.0.0.1:7000')
    expect(await prints('agent install --nix', 4)).toContain('another user can change')
    expect(await prints('agent uninstall --nix')).toContain('may still trust the agent')
    await prints(`grep -q :7000 /etc/nix/nix.conf && test -e ${hidden}`)
    await prints(`chown root /etc/nix/nix.conf && agent uninstall --nix && ! grep -s :7000 /etc/nix/nix.conf`)
  })

  it('points no client at a port that another user has, and warns of one on ::1', async () => {
    const listen = (host: string, port: number) =>
      `${AS_ANN} ${process.execPath} -e "net.createServer().listen(${port}, '${host}')" &>/dev/null & echo $! >>/tmp/ann; until ss -Hltn 'sport = :${port}' | grep -q .; do sleep 0.05; done`
    await prints(`systemctl stop undernet; ${listen('::1', 7479)}; systemctl start undernet`)
    expect(await prints('agent status --json')).toMatch(/ports.localhost-taken[^}]*user ann had \[::1]:7479/)
    box.file('/etc/undernet/agent.toml', 'http = "127.0.0.1:8000"\n')
    expect(await prints('agent install --nix', 1)).toContain('systemd does not hold 127.0.0.1:8000')
    await prints(listen('127.0.0.1', 8000))
    expect(await prints('agent install --containers', 1)).toContain('a program of user ann listens there')
    await prints('kill $(cat /tmp/ann) && ! grep -rs :8000 /etc/nix /etc/containers')
  })

  it('fails if it has to skip a part that was named', async () => {
    box.file('/etc/undernet/agent.toml', 'http = "127.0.0.1:0"\n')
    expect(await prints('agent install --nix', 1)).toContain('skipped --nix')
  })

  it('refuses to reload a broken configuration, and warns until it is corrected', async () => {
    box.file('/etc/undernet/agent.toml', 'quota = "lots"\n')
    expect(await prints('agent status --json')).toContain('config.invalid')
    expect(await prints('agent config reload', 2)).toContain('quota')
    box.file('/etc/undernet/agent.toml', 'quota = "1GiB"\nmax_peers = 7\n')
    expect(await prints('agent status --json')).not.toContain('config.invalid')
    expect(await prints('agent config reload')).toBe('Applied: quota.\nRestart the agent to apply: max_peers.\n')
    expect((await prints('agent config show 2>/dev/null | grep ^quota')).length).toBeLessThan(120)
  })

  it('leads nobody to a second node while it is stopped', async () => {
    await prints('systemctl stop undernet')
    expect(await prints('agent status', 3)).toContain('sudo systemctl start undernet')
    expect(await prints(`${AS_ANN} agent start`, 2)).toContain('sudo systemctl start undernet')
    expect(await prints(`${AS_ANN} agent restore node.age`, 4)).toContain('sudo agent restore node.age --replace')
  })

  it('does not start on a state directory that root’s commands would miss', async () => {
    const adviceFor = (state: string) => {
      box.file('/etc/undernet/agent.toml', `state = "${state}"\n`)
      return prints('STATE_DIRECTORY=/var/lib/undernet agent start', 2)
    }
    expect(await adviceFor('/usr/share')).toContain('/usr/share /var/lib/undernet none bind')
    expect(await adviceFor('/var/lib/undernet/node')).toContain('mount it at /var/lib/undernet')
  })
})
