/** The commands that `agent doctor` suggests on a new machine work as typed, and do what they promise. */
import { expect, it } from 'vitest'
import type { DoctorResult } from '../../../agent/features/doctor/schemas.ts'
import { IS_BOOTED, Kind } from '../../machines/booted-box.ts'
import { Bundle, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { Boxes } from '../boxes.ts'

/** Only a machine that boots has a resolver. */
const OFFERS = ['nix.not-configured', 'podman.mirror-missing', ...(IS_BOOTED ? ['dns.not-routed'] : [])]

it('sets up other programs by following doctor', needs('namespaces', 'nix', 'podman'), async () => {
  using bundle = await Bundle.build()
  await using boxes = await Boxes.start(['nas'], { Kind })
  const box = boxes.get('nas')
  const does = async (line: string) => {
    const { code, stdout, stderr } = await box.type(line)
    expect(code, `${line}: ${stderr}${stdout}`).toBe(0)
    expect(stderr).not.toContain('agent:')
    return stdout
  }
  const offers = async () =>
    (JSON.parse(await does('agent doctor --json')) as DoctorResult).checks.filter(({ id }) => OFFERS.includes(id))

  box.useBundle(bundle)
  await box.startAgent()
  await does('sudo rm -rf /etc/nix /etc/containers/registries.conf.d && agent network create home')
  const found = await offers()
  expect(found).toMatchObject(OFFERS.map((id) => ({ id, state: 'optional' })))
  for (const { next = '' } of found) await does(/`(.+?)`/.exec(next)?.[1] ?? next)
  // Its names must work without another repair.
  await does('agent network create lab')
  await until(async () => (await offers()).length === 0, { what: 'nothing is left to set up' })
})
