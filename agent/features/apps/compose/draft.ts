/** An app while it is being translated. The manifest's own schema checks each value, so what a node would refuse is refused by key and line. */
import type { z } from 'zod'
import { type AppFields, appFields } from '../../../../protocols/run/app.ts'
import { safeParseAs } from '../../../../protocols/schema.ts'
import type { Field } from './field.ts'

/** The node resolves the image, so it travels as text. */
export type Fields = Omit<AppFields, 'image' | 'environments'>
type ListKey = { [Key in keyof Fields]-?: NonNullable<Fields[Key]> extends unknown[] ? Key : never }[keyof Fields]
type ItemOf<Key extends ListKey> = NonNullable<Fields[Key]>[number]
type RecordKey = 'variables' | 'labels' | 'sysctls'

export class Draft {
  readonly fields: Fields = {}

  /** Does nothing without a value, since its reader has then refused `from`. */
  set<Key extends keyof Fields>(from: Field, key: Key, value: Fields[Key] | undefined): void {
    if (value !== undefined && isValid(from, key, value)) this.fields[key] = value
  }

  /** Replaces an earlier item with the same `idOf`: that is how an override file changes a port or a mount. */
  add<Key extends ListKey>(
    from: Field,
    key: Key,
    item: ItemOf<Key>,
    idOf: (item: ItemOf<Key>) => unknown = (one) => JSON.stringify(one),
  ): void {
    this.addAll(from, key, [item], idOf)
  }

  addAll<Key extends ListKey>(from: Field, key: Key, items: ItemOf<Key>[], idOf: (item: ItemOf<Key>) => unknown): void {
    const ids = new Set(items.map(idOf))
    const others = ((this.fields[key] ?? []) as ItemOf<Key>[]).filter((one) => !ids.has(idOf(one)))
    this.set(from, key, [...others, ...items] as Fields[Key])
  }

  put(from: Field, key: RecordKey, name: string, value: string): void {
    if (!isValid(from, key, { [name]: value })) return
    const record = this.fields[key] ?? {}
    record[name] = value
    this.fields[key] = record
  }
}

function isValid(from: Field, key: keyof Fields, value: unknown): boolean {
  const [issue] = safeParseAs(appFields.shape[key], value).error?.issues ?? []
  if (issue !== undefined) from.refuse(messageOf(issue, key))
  return issue === undefined
}

function messageOf(issue: z.core.$ZodIssue, key: string): string {
  if (issue.code === 'invalid_key' && issue.issues[0]) return issue.issues[0].message
  if (issue.code === 'too_big' && issue.origin === 'array') return `a service can have at most ${issue.maximum} ${key}`
  const part = issue.path.findLast((step) => typeof step === 'string')
  return part === undefined ? issue.message : `${part}: ${issue.message}`
}
