/** Requests and replies of the local API for a matrix of permissions. */
import { z } from 'zod'

/** A row for each question, and a column for each member. An unknown member may do nothing. */
export const matrix = z.object({ allowed: z.array(z.array(z.boolean())) })
export type Matrix = z.infer<typeof matrix>
/** `PUT policy` with `text` and `replaces` applies it. */
export const edit = z.object({ text: z.string(), replaces: z.string(), effects: z.array(z.string()) })
export type PolicyEdit = z.infer<typeof edit>
