/** Which containers may create cgroups, and use the machine's files and devices. `npm run soak -- limits` shows the effect on a real kernel. */
import { expect, it } from 'vitest'
import {
  containerSpec,
  forbidCgroups,
  openMachineFiles,
} from '../../../../../agent/features/apps/host/container-spec.ts'
import type { Supplied } from '../../../../../agent/features/apps/host/supply.ts'
import type { App } from '../../../../../protocols/run/app.ts'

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

function opened(app: Partial<App>, ...supplied: string[]) {
  const spec = containerSpec({ name: 'web', container: 'web', app } as Supplied, 'owner')
  for (const source of supplied) spec.mounts.push({ type: 'bind', source, destination: '/a', options: [] })
  openMachineFiles(spec, app as App, { version: '5.8.0' })
  return spec
}

it('keeps SELinux on, except for a container with files or devices that it would deny', () => {
  const binds = [{ source: '/etc/localtime', path: '/etc/localtime' }]
  expect(opened({ binds, tmpfs: [{ path: '/tmp', options: [] }] }).selinux_opts).toBeUndefined()
  expect(opened({}, '/run/undernet-gateways/a.hosts').selinux_opts).toEqual(['disable'])
  expect(opened({ devices: ['/dev/fuse'] }).selinux_opts).toEqual(['disable'])
})

it('lets a container with a GPU keep the group that may use it', () => {
  expect(opened({ devices: ['/dev/dri:/dev/dri'] }).annotations).toEqual({ 'run.oci.keep_original_groups': '1' })
  expect(opened({ devices: ['/dev/fuse'] }).annotations).toBeUndefined()
})
