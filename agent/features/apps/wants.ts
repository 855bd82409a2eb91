/** Tells a user what an app gets, before the user lends it any rights. */
import { type App, sourceText } from '../../../protocols/run/app.ts'
import { isPrivileged } from './host/rights.ts'

/** What an app gets besides a container of its own. */
export function wantsOf(app: App): string[] {
  const { volumes = [], vpcs = [], uses = [], publishes = [], offers = [] } = app
  return [
    ...(isPrivileged(app) ? ['control of all containers on its machine'] : []),
    ...volumes.map(({ name }) => `the volume ${name}`),
    ...vpcs.map(({ name }) => `the VPC ${name}`),
    ...uses.map((name) => `access to ${name}`),
    ...new Set(
      offers.map(({ service }) =>
        service === undefined ? 'its own name as a service name' : `the service name ${service}`,
      ),
    ),
    ...publishes.map(({ port }) => `port ${port} of its machine`),
  ]
}

/** As in "runs team/app:1, and gets the volume data". */
export function wantsText(app: App): string {
  const wants = wantsOf(app)
  return `runs ${sourceText(app)}${wants.length > 0 ? `, and gets ${wants.join(', ')}` : ''}`
}

/** How to become the asker of an app that another member deployed. */
export function adoptionHint(name: string, app: App, cid: string, hasFailover: boolean): string {
  return `It ${wantsText(app)}. If you trust it, deploy it yourself: \`agent run ${cid} --name ${name}${hasFailover ? ' --failover' : ''}\`.`
}
