/** Requests and replies of the local API for the agent's health checks. */
import { z } from 'zod'
import { check } from '../../tools/api/schemas.ts'

export const doctorResult = z.object({ checks: z.array(check) })
export type DoctorResult = z.infer<typeof doctorResult>
