/** Configuration keys for the networks that this node belongs to. */
import { boolean, type KeyTable, secretPath, type ValuesOf } from '../../tools/config/values.ts'

export const MEMBERS_KEYS = {
  open: {
    field: 'open',
    kind: boolean,
    byDefault: () => true,
    help: 'take part in the open network, which anyone can join',
  },
  join_file: {
    field: 'joinFile',
    kind: secretPath,
    byDefault: () => 'off',
    credential: 'undernet.join',
    help: 'file with invitation tokens of networks to join, one per line, or off',
    details:
      '`#` starts a comment. `work=TOKEN` calls that network `work` here; otherwise its inviter chooses the name. A line that holds no token becomes a warning in `agent status`. Tokens are secrets, so they are kept out of the configuration itself.',
  },
} as const satisfies KeyTable

export type MembersConfig = ValuesOf<typeof MEMBERS_KEYS>
