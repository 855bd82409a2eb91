/** Which apps a machine has room to offer the services of. */
import { expect, it } from 'vitest'
import type { Instance } from '../../../../../agent/features/apps/host/instance.ts'
import { InstanceServices } from '../../../../../agent/features/apps/host/instance-services.ts'
import type { App } from '../../../../../protocols/run/app.ts'

const appOffering = (prefix: string) =>
  ({
    offers: Array.from({ length: 40 }, (_, nth) => ({ service: `${prefix}${nth}`, port: nth + 1, proto: 'tcp' })),
  }) as App

it('counts the services of an app’s other instances, which could otherwise displace another app’s', () => {
  const offers = { get: () => undefined, list: () => [], offerInstances: () => undefined }
  const services = new InstanceServices({ network: 'home', offers, flows: { list: () => [] } })
  const other = { assignment: { name: 'web' }, app: appOffering('a') } as Instance
  expect(() => services.check('web', appOffering('a'), [other])).not.toThrow()
  expect(() => services.check('web', appOffering('b'), [other])).toThrow('at most 64 services')
})
