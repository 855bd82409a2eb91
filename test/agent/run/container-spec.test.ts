/** Which containers may create cgroups. `npm run soak -- limits` shows the effect on a real kernel. */
import { expect, it } from 'vitest'
import { containerSpec, forbidCgroups } from '../../../agent/run/host/container-spec.ts'
import type { Supplied } from '../../../agent/run/host/supply.ts'
import type { App } from '../../../protocols/run/app.ts'

const unified = { 'cgroup.max.descendants': '0' }

function limitsOf(app: Partial<App>, hasOwnCgroups: boolean): unknown {
  const supplied = { name: 'web', container: 'web', app } as Supplied
  const spec = containerSpec(supplied, 'owner')
  forbidCgroups(spec, supplied.app, { hasOwnCgroups })
  return spec.resource_limits
}

it('forbids an app to create cgroups, and keeps its other limits', () => {
  expect(limitsOf({}, true)).toEqual({ unified })
  expect(limitsOf({ processes: 9 }, true)).toEqual({ unified, pids: { limit: 9 } })
})

it('sets nothing for a privileged app, or where Podman would fail', () => {
  expect(limitsOf({ privileged: true }, true)).toBeUndefined()
  expect(limitsOf({}, false)).toBeUndefined()
})
