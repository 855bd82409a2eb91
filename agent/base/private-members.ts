/**
 * Checked access to the private members of a library or of Node.
 *
 * A cast hides an upgrade from the compiler, and a patch that assigns a renamed method silently stops working. So each
 * patch names the members that it needs, and the agent refuses to start if one of them is gone.
 */

/** What `typeof` must say of each member of `T`. An optional member must be `declared`, but may be undefined. */
export type Shape<T> = { readonly [Name in keyof T]-?: Expected<T[Name]> }

type Expected<Member> = undefined extends Member
  ? 'declared'
  : Member extends (...args: never[]) => unknown
    ? 'function'
    : Member extends object
      ? 'object' | Shape<Member>
      : 'number' | 'string' | 'boolean'

/**
 * Returns `target` as a `T`. `library` names its origin in the error.
 *
 * @throws {TypeError} when a member is missing or has another type
 */
export function privateMembers<T>(library: string, target: object, shape: Shape<T>): T {
  const faults = faultsIn(target, shape, '')
  if (faults.length > 0)
    throw new TypeError(`this version of ${library} does not fit the agent's patches: ${faults.join(', ')}`)
  return target as T
}

function faultsIn(target: object, shape: object, path: string): string[] {
  return Object.entries(shape).flatMap(([name, expected]: [string, string | object]) => {
    // A proxy may have members that `in` does not see.
    const member: unknown = Reflect.get(target, name)
    if (member === undefined && !(name in target)) return `${path}${name} is missing`
    if (expected === 'declared') return []
    const [wanted, found] = [
      typeof expected === 'string' ? expected : 'object',
      member === null ? 'null' : typeof member,
    ]
    if (found !== wanted) return `${path}${name} has the type ${found} instead of ${wanted}`
    return typeof expected === 'string' ? [] : faultsIn(member as object, expected, `${path}${name}.`)
  })
}
