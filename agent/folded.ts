/** Text without case or accents, for comparing. Marks are removed first, since normalising sorts them in quadratic time. */
export function folded(text: string): string {
  return text.replace(/\p{M}/gu, '').normalize('NFKD').replace(/\p{M}/gu, '').toUpperCase()
}
