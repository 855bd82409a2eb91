/** The unit that holds the loopback ports, judged by systemd; and its generator, run by a shell. */
import { execFileSync, spawnSync } from 'node:child_process'
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { SERVICE_CONFIG } from '../../../agent/config/paths.ts'
import { ipv6SocketUnit, portsGenerator, socketUnit } from '../../../agent/systemd/socket-unit.ts'
import { serviceUnit } from '../../../agent/systemd/unit.ts'
import { needs } from '../../needs.ts'

const UNITS = { 'undernet.socket': socketUnit(), 'undernet-ipv6.socket': ipv6SocketUnit() }

let directory: string
beforeAll(() => {
  directory = mkdtempSync(join(tmpdir(), 'undernet-socket-'))
})
afterAll(() => rmSync(directory, { recursive: true, force: true }))

/** The ports that systemd holds for a configuration, by unit: its own, unless the generator says others. */
function heldWith(config: string): string[][] {
  const file = join(directory, 'agent.toml')
  writeFileSync(file, config)
  execFileSync('sh', ['-c', portsGenerator().replaceAll(SERVICE_CONFIG, file), 'generator', directory])
  return Object.entries(UNITS).map(([name, unit]) => {
    const dropIn = join(directory, `${name}.d/ports.conf`)
    const text = `${unit}\n${existsSync(dropIn) ? readFileSync(dropIn, 'utf8') : ''}`
    rmSync(dropIn, { force: true })
    const lines = text.split('\n').filter((line) => line.startsWith('Listen'))
    // As systemd reads them: an empty value takes back all that came before.
    return lines.slice(lines.lastIndexOf('ListenStream=') + 1).map((line) => line.slice('Listen'.length))
  })
}

describe('the socket unit', () => {
  it('holds the ports of the configuration, and leaves those on ::1 to a unit that can fail alone', () => {
    expect(heldWith('#http = "127.0.0.1:1"\n')).toEqual([
      ['Stream=127.0.0.1:7478', 'Stream=127.0.0.1:7479', 'Stream=127.0.0.1:7453', 'Datagram=127.0.0.1:7453'],
      ['Stream=[::1]:7478', 'Stream=[::1]:7479'],
    ])
    expect(heldWith(`http="localhost:8000" # mine\nproxy = 'off'\n  dns = "[::1]:53"\n`)).toEqual([
      ['Stream=127.0.0.1:8000'],
      ['Stream=[::1]:8000', 'Stream=[::1]:53', 'Datagram=[::1]:53'],
    ])
  })

  it('has nothing that systemd finds wrong', needs('systemd'), () => {
    const files = { ...UNITS, 'undernet.service': serviceUnit({ program: ['/bin/true'] }) }
    for (const [name, text] of Object.entries(files)) writeFileSync(join(directory, name), text)
    const words = ['verify', '--man=no', ...Object.keys(files).map((name) => join(directory, name))]
    const { status, stdout, stderr } = spawnSync('systemd-analyze', words, { encoding: 'utf8' })
    expect({ status, stdout, stderr }).toEqual({ status: 0, stdout: '', stderr: '' })
  })
})
