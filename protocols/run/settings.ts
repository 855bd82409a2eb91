/** Names an app's settings without their values, so that the asker of an update can tell what it would drop. See spec.md. */
import type { App } from './app.ts'

/** In one reply. */
export const SETTINGS_MAX = 1_024
export const SETTING_LENGTH_MAX = 300

/** Every update says anew what to run. */
const NO_SETTINGS: readonly string[] = ['v', 'type', 'image', 'environments'] satisfies (keyof App)[]

/** `user` for a field with one value, and `variables AUTH` or `offers 80/tcp` for an item of a collection. */
export function settingsOf(app: App): string[] {
  const port = (one: { port: number; proto: string }) => `${one.port}/${one.proto}`
  const items: Record<string, string[] | undefined> = {
    variables: Object.keys(app.variables ?? {}),
    offers: app.offers?.map(port),
    publishes: app.publishes?.map(port),
    uses: app.uses,
    vpcs: app.vpcs?.map(({ name }) => name),
    volumes: app.volumes?.map(({ name, path }) => `${name}:${path}`),
    binds: app.binds?.map(({ path }) => path),
    devices: app.devices,
  }
  return Object.keys(app)
    .filter((field) => !NO_SETTINGS.includes(field))
    .flatMap((field) => items[field]?.map((item) => `${field} ${item}`) ?? field)
    .map((setting) => setting.slice(0, SETTING_LENGTH_MAX))
}
