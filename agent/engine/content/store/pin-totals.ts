/**
 * Running totals of pins, so that `agent status` and the metrics need not read every pin. Triggers update them in the transaction that
 * changes a pin or a blob, so they stay exact after a crash, and under an older agent. They rely on a blob's size never changing.
 */
import { type Database, migrate } from '../../state/database.ts'
import { TEMPORARY_PIN } from '../content.ts'

const SCHEMA = [
  `
  CREATE TABLE content_pinned (id INTEGER PRIMARY KEY, bytes INTEGER NOT NULL) STRICT;
  INSERT INTO content_pinned
    SELECT 1, coalesce(sum(size_bytes), 0) FROM content_blobs WHERE digest IN (SELECT digest FROM content_pins);
  CREATE TABLE content_reasons (
    reason TEXT PRIMARY KEY, blobs INTEGER NOT NULL, absent INTEGER NOT NULL
  ) STRICT, WITHOUT ROWID;
  INSERT INTO content_reasons
    SELECT reason, count(*), sum(digest NOT IN (SELECT digest FROM content_blobs)) FROM content_pins
    WHERE reason NOT GLOB '${TEMPORARY_PIN}*' GROUP BY reason;

  CREATE TRIGGER content_totals_pin AFTER INSERT ON content_pins BEGIN
    UPDATE content_pinned SET bytes = bytes + coalesce((SELECT size_bytes FROM content_blobs WHERE digest = new.digest), 0)
      WHERE id = 1 AND NOT EXISTS (SELECT 1 FROM content_pins WHERE digest = new.digest AND reason != new.reason);
  END;
  CREATE TRIGGER content_totals_reason AFTER INSERT ON content_pins WHEN new.reason NOT GLOB '${TEMPORARY_PIN}*' BEGIN
    INSERT INTO content_reasons VALUES (new.reason, 1, NOT EXISTS (SELECT 1 FROM content_blobs WHERE digest = new.digest))
      ON CONFLICT DO UPDATE SET blobs = blobs + 1, absent = absent + excluded.absent;
  END;
  CREATE TRIGGER content_totals_unpin AFTER DELETE ON content_pins BEGIN
    UPDATE content_pinned SET bytes = bytes - coalesce((SELECT size_bytes FROM content_blobs WHERE digest = old.digest), 0)
      WHERE id = 1 AND NOT EXISTS (SELECT 1 FROM content_pins WHERE digest = old.digest);
    UPDATE content_reasons
      SET blobs = blobs - 1, absent = absent - (NOT EXISTS (SELECT 1 FROM content_blobs WHERE digest = old.digest))
      WHERE reason = old.reason;
    DELETE FROM content_reasons WHERE reason = old.reason AND blobs = 0;
  END;
  CREATE TRIGGER content_totals_put AFTER INSERT ON content_blobs
  WHEN EXISTS (SELECT 1 FROM content_pins WHERE digest = new.digest) BEGIN
    UPDATE content_pinned SET bytes = bytes + new.size_bytes WHERE id = 1;
    UPDATE content_reasons SET absent = absent - 1 WHERE reason IN (SELECT reason FROM content_pins WHERE digest = new.digest);
  END;
  CREATE TRIGGER content_totals_drop AFTER DELETE ON content_blobs
  WHEN EXISTS (SELECT 1 FROM content_pins WHERE digest = old.digest) BEGIN
    UPDATE content_pinned SET bytes = bytes - old.size_bytes WHERE id = 1;
    UPDATE content_reasons SET absent = absent + 1 WHERE reason IN (SELECT reason FROM content_pins WHERE digest = old.digest);
  END;
  `,
]

/** How many blobs are pinned for one reason, and how many of those are not stored. */
export type PinCounts = { blobs: number; absent: number }

export class PinTotals {
  readonly #sql

  /** The tables of BlobIndex must exist. */
  constructor(db: Database) {
    migrate(db, 'content-totals', SCHEMA)
    this.#sql = {
      bytes: db.prepare('SELECT bytes FROM content_pinned'),
      counts: db.prepare('SELECT blobs, absent FROM content_reasons WHERE reason = ?'),
      incomplete: db.prepare('SELECT reason FROM content_reasons WHERE absent > 0'),
    }
  }

  /** The size of all stored blobs that have a pin. */
  bytes(): number {
    return (this.#sql.bytes.get() as { bytes: number }).bytes
  }

  /** Temporary pins are not counted, which spares each fetch a write. */
  counts(reason: string): PinCounts {
    return (this.#sql.counts.get(reason) as PinCounts | undefined) ?? { blobs: 0, absent: 0 }
  }

  /** The reasons that have absent blobs. */
  incomplete(): string[] {
    return (this.#sql.incomplete.all() as { reason: string }[]).map(({ reason }) => reason)
  }
}
