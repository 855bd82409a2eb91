/** Copies what cannot be had again from one database to another, whatever features have made its tables. A new table is copied unless it is listed here. */
import type { DatabaseSync, SQLInputValue, StatementSync } from 'node:sqlite'

/** Tables that the agent fills again by itself. So it does with virtual tables, which are search indexes. */
const REBUILT = new Set(['artifacts', 'image_tags', 'piece_lists', 'content_progress', 'schema_upgrade'])
/** Tables of which only some rows are copied. Peers have the other records, but may be away: without theirs, a node would believe that it is alone. */
const KEPT_ROWS: Readonly<Record<string, string>> = { records: "ROW.mine OR ROW.kind = 'member'" }
/** Begins the names of a spare's own tables. */
const SPARES_OWN = 'spare_'

export type Table = {
  name: string
  sql: string
  /** Quoted, and with `rowid` if it has one, since features keep an order in that. */
  columns: string[]
  /** The columns that identify a row. */
  key: string[]
  /** The SQL condition for rows that are copied, in which `ROW` stands for the row. Undefined if none is. */
  kept: string | undefined
}

/** The ordinary tables. */
export function tablesOf(db: DatabaseSync): Table[] {
  const listed = db.prepare(`SELECT name, sql, wr FROM pragma_table_list AS listed JOIN main.sqlite_schema USING (name)
    WHERE schema = 'main' AND listed.type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '${SPARES_OWN}*'`)
  const described = db.prepare("SELECT name, pk FROM pragma_table_info(?, 'main') ORDER BY pk")
  return (listed.all() as { name: string; sql: string; wr: number }[]).map(({ name, sql, wr }) => {
    const fields = described.all(name) as { name: string; pk: number }[]
    const columns = fields.map((field) => quoted(field.name))
    const key = wr ? columns.filter((_, at) => fields[at]?.pk) : ['rowid']
    const kept = REBUILT.has(name) ? undefined : (KEPT_ROWS[name] ?? 'true')
    return { name, sql, columns: wr ? columns : ['rowid', ...columns], key, kept }
  })
}

/** The statements that create everything else: virtual tables, indexes and triggers. */
export function restOfSchema(db: DatabaseSync): string[] {
  const sql = `SELECT sql FROM main.sqlite_schema
    WHERE sql IS NOT NULL AND (type IN ('index', 'trigger') OR sql LIKE 'CREATE VIRTUAL TABLE %') ORDER BY type != 'table'`
  return db
    .prepare(sql)
    .all()
    .map((row) => String(row.sql))
}

/** Creates the tables in `to` and fills them. Foreign keys must be off there. */
export function copyTables(from: DatabaseSync, to: DatabaseSync, tables: readonly Table[]): void {
  for (const table of tables) {
    to.exec(table.sql)
    if (table.kept === undefined) continue
    const insert = insertInto(to, table)
    for (const row of selectFrom(from, table).iterate()) insert.run(...valuesOf(row))
  }
}

/** Makes the rows with these keys the same in `to` as in `from`, which may no longer have them. */
export function copyRows(from: DatabaseSync, to: DatabaseSync, table: Table) {
  const where = table.key.map((column) => `${column} = ?`).join(' AND ')
  const remove = to.prepare(`DELETE FROM ${quoted(table.name)} WHERE ${where}`)
  const [select, insert] = [selectFrom(from, table, where), insertInto(to, table)]
  return (keys: Iterable<SQLInputValue[]>): void => {
    for (const key of keys) {
      const row = select.get(...key)
      if (row === undefined) remove.run(...key)
      else insert.run(...valuesOf(row))
    }
  }
}

/** Counts the durable commits, so that the one of two copies that has lost some can be told. */
export function generationOf(db: DatabaseSync): number {
  return Number(db.prepare('PRAGMA main.user_version').get()?.user_version)
}

export function quoted(name: string): string {
  return `"${name.replaceAll('"', '""')}"`
}

function selectFrom(db: DatabaseSync, { name, columns, kept = 'false' }: Table, where = 'true'): StatementSync {
  const sql = `SELECT ${columns.join()} FROM main.${quoted(name)} AS one WHERE (${kept.replaceAll('ROW', 'one')}) AND ${where}`
  return db.prepare(sql, { returnArrays: true, readBigInts: true })
}

function insertInto(db: DatabaseSync, { name, columns }: Table): StatementSync {
  return db.prepare(`REPLACE INTO ${quoted(name)} (${columns.join()}) VALUES (${columns.map(() => '?').join()})`)
}

/** Node binds NULL for an empty blob that it has read. */
function valuesOf(row: unknown): SQLInputValue[] {
  return (row as SQLInputValue[]).map((value) =>
    value instanceof Uint8Array && value.byteLength === 0 ? new Uint8Array(new ArrayBuffer(1), 0, 0) : value,
  )
}
