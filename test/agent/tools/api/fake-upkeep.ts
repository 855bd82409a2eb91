/** Canned health checks, metrics and backups. */
import type { backupRoutes } from '../../../../agent/features/backup/api.ts'
import type { doctorRoutes } from '../../../../agent/features/doctor/api.ts'
import type { metricsRoutes } from '../../../../agent/features/metrics/api.ts'

export const fakeUpkeep: {
  backup: Parameters<typeof backupRoutes>[0]
  doctor: Parameters<typeof doctorRoutes>[0]
  metrics: Parameters<typeof metricsRoutes>[0]
} = {
  doctor: async () => ({
    checks: [{ id: 'clock', name: 'clock', state: 'ok', message: 'as the peers have it' }],
  }),
  metrics: async () => ({ text: '# HELP up Whether it runs.\n# TYPE up gauge\nup 1\n' }),
  backup: async () => ({
    sizeBytes: 5,
    read: async function* () {
      yield Buffer.from('hello')
    },
  }),
}
