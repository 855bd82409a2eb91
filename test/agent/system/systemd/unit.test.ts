/** The unit: judged by systemd itself, and what must not slip out of it. */

import { spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { KEYS } from '../../../../agent/features.ts'
import { SERVICE_NAME, serviceUnit, sysusersConf, unitSections } from '../../../../agent/system/systemd/unit.ts'
import { needs } from '../../../support/needs.ts'

/** The promise of the issue. */
const EXPOSURE_MAX = 2.0

describe('serviceUnit', () => {
  it('starts the words that it was given, whatever they have in them', () => {
    expect(
      serviceUnit({ keys: KEYS, program: ['/opt/node', '--flag=1', '/opt/main.js'], flags: ['--no-mdns'] }),
    ).toContain('\nExecStart=/opt/node --flag=1 /opt/main.js start --no-mdns\n')
    const odd = serviceUnit({ keys: KEYS, program: ['/a b/$HOME/100%/"x"\\y'] })
    expect(odd).toContain('\nExecStart="/a b/$$HOME/100%%/\\"x\\"\\\\y" start\n')
  })

  it.each(['splice', 'tee', 'vmsplice', 'sendfile'])('forbids %s, which can make root hang on a pipe', (call) => {
    expect(serviceUnit({ keys: KEYS, program: ['/x'] })).toMatch(new RegExp(`^SystemCallFilter=~.*\\b${call}\\b`, 'm'))
  })

  it('sets up no keyring, during which the agent could signal root’s commands', () => {
    expect(serviceUnit({ keys: KEYS, program: ['/x'] }).match(/^KeyringMode=.*/gm)).toEqual(['KeyringMode=inherit'])
  })

  it('leaves settings that this systemd does not know out', () => {
    expect(serviceUnit({ keys: KEYS, program: ['/x'] })).not.toContain('RestartSteps')
    expect(serviceUnit({ keys: KEYS, program: ['/x'], systemdVersion: 254 })).toContain('RestartSteps')
  })

  it('has each setting once, but for lists', () => {
    const keys = unitSections({ keys: KEYS, program: ['/x'] }).flatMap(({ settings }) => settings.map(({ key }) => key))
    expect([...serviceUnit({ keys: KEYS, program: ['/x'] }).matchAll(/^(\w+)=/gm)].map(([, key]) => key)).toEqual(keys)
    const lists = ['ExecStartPre', 'LoadCredential', 'SystemCallFilter']
    expect(keys.filter((key, at) => keys.indexOf(key) !== at && !lists.includes(key))).toEqual([])
  })
})

describe('systemd', needs('systemd'), () => {
  let directory: string
  let file: string
  beforeAll(() => {
    directory = mkdtempSync(join(tmpdir(), 'undernet-unit-'))
    file = join(directory, `${SERVICE_NAME}.service`)
  })
  afterAll(() => rmSync(directory, { recursive: true, force: true }))

  it('finds nothing wrong with the unit', () => {
    writeFileSync(file, serviceUnit({ keys: KEYS, program: ['/bin/true'] }))
    const { status, stdout, stderr } = spawnSync('systemd-analyze', ['verify', '--man=no', file], { encoding: 'utf8' })
    expect({ status, stdout, stderr }).toEqual({ status: 0, stdout: '', stderr: '' })
  })

  it('would find it, if there were something', () => {
    writeFileSync(file, serviceUnit({ keys: KEYS, program: ['/bin/true'] }).replace('WatchdogSec=', 'WatchDogSec='))
    const { stderr } = spawnSync('systemd-analyze', ['verify', '--man=no', file], { encoding: 'utf8' })
    expect(stderr).toContain("'WatchDogSec'")
  })

  it(`finds it exposed by ${EXPOSURE_MAX} at most`, () => {
    writeFileSync(file, serviceUnit({ keys: KEYS, program: ['/bin/true'] }))
    const threshold = `--threshold=${EXPOSURE_MAX * 10}`
    const words = ['security', '--offline=true', '--no-pager', threshold, file]
    const { status, stdout } = spawnSync('systemd-analyze', words, { encoding: 'utf8' })
    expect(status, stdout).toBe(0)
    const [, exposure] = /Overall exposure level for \S+: ([\d.]+)/.exec(stdout) ?? []
    expect(Number(exposure)).toBeLessThanOrEqual(EXPOSURE_MAX)
  })

  it('takes the user from what sysusers.d is given', () => {
    const root = join(directory, 'root')
    const { status, stderr } = spawnSync('systemd-sysusers', ['--root', root, '--dry-run', '-'], {
      input: sysusersConf(),
      encoding: 'utf8',
    })
    expect(status, stderr).toBe(0)
  })
})

it('denies io_uring, which would bypass the other filters', () => {
  expect(serviceUnit({ keys: KEYS, program: ['/x'] })).toMatch(/^SystemCallFilter=~.*@aio/m)
})

it.each(['/run/undernet-sandbox/nix-daemon', '/run/dbus', '/dev/pts', '/dev/ptmx'])(
  'hides %s from an intruder',
  (path) => {
    expect(serviceUnit({ keys: KEYS, program: ['/x'] })).toMatch(new RegExp(`^InaccessiblePaths=.*-${path}\\b`, 'm'))
  },
)

it('starts after /nix is mounted, since only what exists can be hidden', () => {
  expect(serviceUnit({ keys: KEYS, program: ['/x'] })).toMatch(/^After=.* nix.mount .*nix-daemon.socket/m)
})

it('starts no second process of its user, which would lack the filter that the agent adds', () => {
  const commands = serviceUnit({ keys: KEYS, program: ['/x'] }).match(/^Exec.*/gm)
  expect(commands).toEqual([
    expect.stringMatching(/^ExecStartPre=\+/),
    'ExecStart=/x start',
    'ExecReload=+/x config reload',
    expect.stringMatching(/^ExecStopPost=-\+/),
    expect.stringMatching(/^ExecStartPre=\+.*nix-daemon/),
  ])
})
