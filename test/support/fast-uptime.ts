/** Preloaded into an agent (`--import`): the clock of failover, and no other, runs three times as fast. */
import { syncBuiltinESMExports } from 'node:module'
import os from 'node:os'

const { uptime } = os
os.uptime = () => uptime() * 3
syncBuiltinESMExports()
