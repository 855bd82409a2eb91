/** What the installer does to the service once its files are in place. */
import { expect, it } from 'vitest'
import type { Step } from '../../../../agent/system/install/change.ts'
import { Root } from '../../../../agent/system/install/root.ts'
import { startCommands } from '../../../../agent/system/install/service.ts'

it.each([true, false])('restarts the agent for a new version, whatever it claims (active: %s)', (isActive) => {
  const steps = [{ wanted: { kind: 'tree', path: '/new' }, action: 'create' }] as Step[]
  const machine = { root: new Root('/'), hasUser: true, isUnfinished: false, state: { isActive, needsReload: false } }
  expect(startCommands(steps, machine).at(-1)).toEqual(['systemctl', 'restart', 'undernet.service'])
  expect(startCommands([], machine)).toEqual(isActive ? [] : [['systemctl', 'start', 'undernet.service']])
})
