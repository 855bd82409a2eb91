/** The headline's reminder to back up a root key, once other machines depend on it. The key itself never goes through the browser. */
import { command, showDialog } from '../../page/actions.tsx'
import { useLive } from '../../page/live.tsx'
import type { Trouble } from '../../page/network.tsx'
import { Copyable } from '../../page/parts.tsx'
import type { NetworkList } from '../api.ts'

export function useRootKeyTroubles(): Trouble[] {
  const networks = useLive<NetworkList>('networks')?.networks ?? []
  return networks
    .filter(({ rootKey, members }) => rootKey === 'here' && members > 1)
    .map(({ name }) => {
      const advice = (
        <>
          <p>
            If this machine is lost, nobody can add machines to {name} or renew their membership. Save the key, and keep
            the file somewhere else:
          </p>
          <Copyable>{command`network export-root ${name} --to ${`${name}-root.age`}`}</Copyable>
        </>
      )
      const text = `Only this machine has the root key of ${name}`
      return {
        isDown: false,
        isOwn: true,
        text,
        button: 'Save a copy',
        onClick: () => showDialog('Back up the root key', advice),
      }
    })
}
