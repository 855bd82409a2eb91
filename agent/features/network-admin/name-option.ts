/** Part of the advice for inviting a former member again. */
import { printable, shellWord } from '../../base/printable.ts'

/** Repeats its invitation's name or pattern. Spelling out a name that the member chose would give it the grants for that name. */
export function nameOption(name: string, invitedAs = name): string {
  return invitedAs === '*' ? '' : ` --name ${printable(shellWord(invitedAs))}`
}
