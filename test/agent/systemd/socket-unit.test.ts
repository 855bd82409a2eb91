/** The units that hold the ports, judged by systemd; and their generator, run by a shell. */
import { execFileSync, spawnSync } from 'node:child_process'
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { SERVICE_CONFIG } from '../../../agent/config/paths.ts'
import { ipv6SocketUnit, listsAddress, portsGenerator, socketUnit } from '../../../agent/systemd/socket-unit.ts'
import { serviceUnit } from '../../../agent/systemd/unit.ts'
import { needs } from '../../needs.ts'

const UNITS = { 'undernet.socket': socketUnit(), 'undernet-ipv6.socket': ipv6SocketUnit() }

let directory: string
beforeAll(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
})
afterAll(() => rmSync(directory, { recursive: true, force: true }))

/** Runs the generator, and returns the directory of its output. */
function generate(config: string): string {
  const output = mkdtempSync(join(directory, 'units-'))
  const file = join(output, 'agent.toml')
  writeFileSync(file, config)
  execFileSync('sh', ['-c', portsGenerator().replaceAll(SERVICE_CONFIG, file), 'generator', output])
  return output
}

/** The addresses of the two fixed units, then the instances. */
function heldWith(config: string): string[] {
  const output = generate(config)
  const fixed = Object.keys(UNITS).map((name) => readFileSync(join(output, `${name}.d/ports.conf`), 'utf8'))
  const instances = readdirSync(join(output, 'undernet.socket.wants')).sort()
  expect(readdirSync(join(output, 'undernet.service.wants')).sort()).toEqual(instances)
  return [
    ...fixed.map((text) => text.trim().split('=').at(-1) ?? ''),
    ...instances.map((name) => name.slice('undernet-'.length, -'.socket'.length).replace(/\\x5b(.*)\\x5d/, '[$1]')),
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

  it('do not list an address whose own unit has failed', () => {
    const shown = 'Listen=[::1]:1 (Stream)\nActiveState=active\n\nListen=[::1]:2 (Stream)\nActiveState=failed\n'
    expect([listsAddress(shown, '[::1]:1'), listsAddress(shown, '[::1]:2')]).toEqual([true, false])
  })

  it('have nothing that systemd finds wrong', needs('systemd'), () => {
    const output = generate('')
    const files = { ...UNITS, 'undernet.service': serviceUnit({ program: ['/bin/true'] }) }
    for (const [name, text] of Object.entries(files)) writeFileSync(join(output, name), text)
    const words = ['verify', '--man=no', ...Object.keys(files).map((name) => join(output, name))]
    const { status, stdout, stderr } = spawnSync('systemd-analyze', words, { encoding: 'utf8' })
    expect({ status, stdout, stderr }).toEqual({ status: 0, stdout: '', stderr: '' })
  })
})
