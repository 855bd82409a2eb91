/** The units that hold the ports, judged by systemd; and their generator, run by a shell. */

import { execFileSync, spawnSync } from 'node:child_process'
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { KEYS } from '../../../../agent/features.ts'
import { MARK, withMark } from '../../../../agent/system/systemd/client-marks.ts'
import { listsAddress, portsGenerator, socketUnits } from '../../../../agent/system/systemd/socket-unit.ts'
import { serviceUnit } from '../../../../agent/system/systemd/unit.ts'
import { SERVICE_CONFIG } from '../../../../agent/tools/config/paths.ts'
import { needs } from '../../../support/needs.ts'

const UNITS = socketUnits()

let directory: string
beforeAll(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
})
afterAll(() => rmSync(directory, { recursive: true, force: true }))

const PODMAN = '/etc/containers/registries.conf.d/undernet.conf'
const SERVICE = '/systemd/system/undernet.service'
const MASKED = '/dev/null'

/** Runs the generator on a machine with these files, and returns the directory of its output. */
function generate(config: string, files: Record<string, string> = {}, change?: (root: string) => void): string {
  const output = mkdtempSync(join(directory, 'units-'))
  const root = mkdtempSync(join(directory, 'root-'))
  for (const [path, text] of Object.entries({ [SERVICE_CONFIG]: config, ...files })) {
    mkdirSync(dirname(root + path), { recursive: true })
    if (text === MASKED) symlinkSync(text, root + path)
    else writeFileSync(root + path, text)
  }
  change?.(root)
  execFileSync('sh', ['-c', portsGenerator().replace(/\/(etc|run)\//g, `${root}$&`), 'generator', output, output])
  return output
}

/** The addresses of the two fixed units, then the instances. */
function heldWith(config: string, files?: Record<string, string>): string[] {
  const output = generate(config, files)
  const fixed = ['undernet.socket', 'undernet-ipv6.socket'].map((name) =>
    readFileSync(join(output, `${name}.d/ports.conf`), 'utf8'),
  )
  const instances = readdirSync(join(output, 'undernet.socket.wants')).sort()
  expect(readdirSync(join(output, 'undernet.service.wants')).sort()).toEqual(instances)
  return [
    ...fixed.map((text) => (text.includes('Condition') ? '' : (text.trim().split('=').at(-1) ?? ''))),
    ...instances
      .filter((name) => !name.includes('guard'))
      .map((name) => name.slice('undernet-'.length, -'.socket'.length).replace(/\\x5b(.*)\\x5d/, '[$1]')),
  ]
}

describe('the socket units', () => {
  it('hold the ports of the configuration, each in a unit that can fail alone', () => {
    expect(heldWith('#http = "127.0.0.1:1"\n').join(' ')).toBe(
      '127.0.0.1:7478 [::1]:7478 tcp@127.0.0.1:7453 tcp@127.0.0.1:7479 tcp@[::1]:7479 udp@127.0.0.1:7453',
    )
    expect(heldWith(`http="localhost:8000" # mine\nproxy = 'off'\n  dns = "[::1]:53"\n`).join(' ')).toBe(
      '127.0.0.1:8000 [::1]:8000 tcp@[::1]:53 udp@[::1]:53',
    )
    expect(heldWith('http = false\nproxy = "127.0.0.2:1"\n').slice(0, 2)).toEqual(['127.0.0.2:1', ''])
  })

  it('hold them also if the configuration is in UTF-16', () => {
    const bytes = Buffer.from('\uFEFFhttp = "127.0.0.1:8000"\r\n', 'utf16le')
    const output = generate('', {}, (root) => writeFileSync(root + SERVICE_CONFIG, bytes))
    expect(readFileSync(join(output, 'undernet.socket.d/ports.conf'), 'utf8')).toContain('=127.0.0.1:8000\n')
  })

  it.each(['http = "127.0.0.2:7478"', 'http = "off"\nproxy = "off"\ndns = "off"'])(
    'stay valid with %j, which leaves some without an address',
    (config) => {
      const output = generate(config)
      const drops = ['', '-ipv6', '-guard'].map((name) => join(output, `undernet${name}.socket.d/ports.conf`))
      for (const path of drops) expect(readFileSync(path, 'utf8')).toMatch(/\nListenStream=.+\n$/)
    },
  )

  it('are not generated, since a user who fills /run would make them disappear at a reload', () => {
    expect(readdirSync(generate('')).filter((name) => name.endsWith('.socket'))).toEqual([])
    expect(UNITS['undernet-guard.socket']).toContain('ListenStream=0.0.0.0:7478\n')
  })

  it('reserve the first port at the other loopback addresses, and on no other device', () => {
    const guard = (config: string, file: string) => readFileSync(join(generate(config), file), 'utf8')
    expect(UNITS['undernet-guard.socket']).toContain('BindToDevice=lo\n')
    expect(guard('http = "localhost:8000"', 'undernet-guard.socket.d/ports.conf')).toMatch(/=0.0.0.0:8000\n$/)
    expect(guard('http = "[::1]:8000"', 'undernet-guard.socket.d/ports.conf')).not.toContain('8000')
    expect(guard('http = "127.0.0.1:1023"', 'undernet-guard.socket.d/ports.conf')).not.toContain('1023')
  })

  it('do the same for the proxy and DNS, but not for forwards and low ports', () => {
    const guarded = (config: string) => {
      const output = generate(config)
      const portsIn = (path: string, pattern: RegExp) =>
        readdirSync(path).flatMap((name) => pattern.exec(name)?.[1] ?? [])
      const ports = portsIn(join(output, 'undernet.socket.wants'), /^undernet-guard@0.0.0.0:(\d+).socket$/)
      expect(portsIn(output, /^undernet-tcp@127.0.0.1:(\d+).socket.d$/)).toEqual(ports)
      return ports
    }
    expect(guarded('forwards = ["db=5432"]')).toEqual(['7453', '7479'])
    expect(guarded('dns = "127.0.0.1:53"\nproxy = "127.0.0.1:1024"')).toEqual(['1024'])
    expect(guarded('http = "off"\nproxy = "off"\ndns = "off"\nforwards = ["db=5432", "web=8000"]')).toEqual([])
  })

  it('hold TCP forwards with a fixed address, and nothing else of the configuration', () => {
    const config = `proxy = "off"
dns = "off"
forwards = [ # "no=1"
  "web.home=127.0.0.1:8000?sticky=yes&host=a.example", 'db=5432',
  # "no=2",
  "all=0.0.0.0:81", "lan=192.0.2.7:82", "six=[fd00::7]:83", "twice=localhost:7478",
  "no=3?sticky=yes&proto=udp", "no=nas.lan:4", "no=0", "no=../../x:5",
]
"services" = [
  "no=127.0.0.1:6",
]`
    expect(heldWith(config).slice(2).join(' ').replaceAll('tcp@', '')).toBe(
      '0.0.0.0:81 127.0.0.1:5432 127.0.0.1:8000 192.0.2.7:82 [::1]:5432 [::1]:8000 [::1]:81 [fd00::7]:83',
    )
    expect(heldWith('forwards="web=8000 db=5432"')).toContain('tcp@127.0.0.1:5432')
  })

  const marked = (address: string) => `${withMark(`http://${address}`, ['setting']).join('\n')}\n`
  const alone = (http: string) => `http = "${http}"\nproxy = "off"\ndns = "off"\n`

  it('keep an address that a program still uses in the unit that had it, so that a reload does not release it', () => {
    const files = { [PODMAN]: marked('127.0.0.1:7478') }
    const kept = ['127.0.0.1:7478', '[::1]:7478']
    expect(heldWith(alone('127.0.0.1:7500'), files)).toEqual([...kept, 'tcp@127.0.0.1:7500', 'tcp@[::1]:7500'])
    expect(heldWith('http = "off"', files).slice(0, 2)).toEqual(kept)
    expect(heldWith('', files)).toEqual(heldWith(''))
    const partly = { ...files, '/etc/nix/nix.conf': marked('127.0.0.1:7500') }
    expect(heldWith(alone('127.0.0.1:7500'), partly).slice(0, 2)).toEqual(kept)
  })

  it('hold the marked addresses of all programs, and none of another registry', () => {
    const files = {
      '/etc/nix/nix.conf': `substituters = http://127.0.0.1:5000/nix\n${marked('localhost:80')}`,
      [PODMAN]: `${marked('[::1]:2')}${MARK}../../x:5\n`,
      '/etc/containerd/certs.d/127.0.0.2:3/hosts.toml': marked('127.0.0.2:3'),
      '/etc/containerd/certs.d/mine/hosts.toml': 'server = "http://127.0.0.1:5000"\n',
    }
    expect(heldWith(alone('127.0.0.3:4'), files).join(' ')).toBe(
      '127.0.0.1:80 [::1]:80 tcp@127.0.0.2:3 tcp@127.0.0.3:4 tcp@[::1]:2',
    )
  })

  it.each([
    ['true', true],
    ['mv nix.conf real; ln -s ../nix/real nix.conf', true],
    ['chown 41005 nix.conf', false],
    ['chown 41005 .', false],
    ['chgrp 41005 nix.conf; chmod 664 nix.conf', false],
    ['chmod 777 .', false],
    ['chmod 1777 .; mv nix.conf real; ln -s real nix.conf; chown -h 41005 nix.conf', false],
    ['mkdir hers; mv nix.conf real; ln -s ../real hers/link; ln -s hers/link nix.conf; chown 41005 hers', false],
    ['rm nix.conf; mkfifo nix.conf', false],
    ['rm nix.conf; ln -s nix.conf nix.conf', false],
  ])('believe only root’s marks: after `%s`, %s', needs('root'), (script, isHeld) => {
    const change = (root: string) => void execFileSync('sh', ['-ec', script], { cwd: `${root}/etc/nix` })
    const output = generate('', { '/etc/nix/nix.conf': marked('0.0.0.0:22') }, change)
    expect(readFileSync(join(output, 'undernet.socket.d/ports.conf'), 'utf8').includes(':22')).toBe(isHeld)
  })

  it('get another service while the agent is masked, and only then', () => {
    const isReplaced = (files: Record<string, string>) => {
      const output = generate('', files)
      const units = [...Object.keys(UNITS), 'undernet-resolver.socket']
      return units.every((name) => existsSync(join(output, `${name}.d/masked.conf`)))
    }
    expect(isReplaced({ [`/etc${SERVICE}`]: MASKED })).toBe(true)
    expect(isReplaced({ [`/run${SERVICE}`]: MASKED })).toBe(true)
    expect(isReplaced({ [`/run${SERVICE}`]: MASKED, [`/etc${SERVICE}`]: '[Unit]' })).toBe(true)
    expect(isReplaced({ [`/etc${SERVICE}`]: '[Unit]' })).toBe(false)
    expect(isReplaced({})).toBe(false)
  })

  it('let a runtime mask outrank the unit of `agent install`', () => {
    const output = generate('', { [`/run${SERVICE}`]: MASKED, [`/etc${SERVICE}`]: '[Unit]' })
    expect(readlinkSync(join(output, 'undernet.service'))).toBe(MASKED)
  })

  it('are emptied by the stand-in and never by systemd, also of errors that an intruder has queued', () => {
    const output = generate('', { [`/run${SERVICE}`]: MASKED })
    expect(readFileSync(join(output, 'undernet-udp@.socket.d/masked.conf'), 'utf8')).not.toContain('FlushPending')
    // Option 37 is SO_TIMESTAMPING, which reports through the error queue.
    const script = `$^F = 4;
      my @held = map { IO::Socket::INET->new(LocalAddr => '127.0.0.1', Blocking => 0, @$_) } [Listen => 1], [Proto => 'udp'];
      my $client = IO::Socket::INET->new('127.0.0.1:' . $held[0]->sockport);
      setsockopt $held[1], 1, 37, 18;
      send $held[1], 'x', 0, $held[1]->sockname;
      print scalar(() = IO::Select->new($_)->can_read(60)) for @held;
      $ENV{LISTEN_FDS} = 2;
      system 'perl', 'undernet-refuse.pl';
      print scalar(() = IO::Select->new(@held)->can_read(0))`
    const words = ['-MIO::Socket::INET', '-MIO::Select', '-e', script]
    expect(execFileSync('perl', words, { cwd: output, encoding: 'utf8' })).toBe('110')
  })

  it('do not list an address whose own unit has failed', () => {
    const shown = 'Listen=[::1]:1 (Stream)\nActiveState=active\n\nListen=[::1]:2 (Stream)\nActiveState=failed\n'
    expect([listsAddress(shown, '[::1]:1'), listsAddress(shown, '[::1]:2')]).toEqual([true, false])
  })

  it.for([{}, { [`/etc${SERVICE}`]: MASKED }])(
    'have nothing that systemd finds wrong: %j',
    needs('systemd'),
    (there) => {
      const output = generate('', there)
      const files = { ...UNITS, 'undernet.service': serviceUnit({ keys: KEYS, program: ['/bin/true'] }) }
      for (const [name, text] of Object.entries(files)) writeFileSync(join(output, name), text)
      const words = [
        'verify',
        '--man=no',
        ...Object.keys(files).flatMap((name) => (name.includes('@') ? [] : join(output, name))),
      ]
      const { status, stdout, stderr } = spawnSync('systemd-analyze', words, { encoding: 'utf8' })
      expect({ status, stdout, stderr }).toEqual({ status: 0, stdout: '', stderr: '' })
    },
  )
})
