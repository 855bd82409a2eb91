/** Grants select a guest by its name, so a member with that name would take them. Only the host knows its guests. */
import type { Warning } from '../api/schemas.ts'
import type { Site } from './site.ts'
import type { Vpn } from './vpn.ts'

/** Also those that come back with `agent vpn up`. */
export function guestsIn({ choices }: Vpn, id: string): string[] {
  return (choices.networks[id] ?? choices.earlier?.[id])?.guests.map(({ name }) => name) ?? []
}

export function guestWarnings(vpn: Vpn, { network }: Site): Warning[] {
  return guestsIn(vpn, network.id)
    .filter((name) => network.known.isTaken(name))
    .map((name) => ({
      code: 'vpn.guest_name_taken',
      message: `a member of ${network.name} has the name of the guest ${name}, so grants for name:${name} no longer apply to the guest`,
      next: `Rename the member with \`agent member rename\`, or run \`agent vpn guest ${name} --rm\` and choose another name.`,
    }))
}
