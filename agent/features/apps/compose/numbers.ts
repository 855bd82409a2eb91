/** What Docker makes of a number without quotes where it wants text, as in `VERSION: 1.10`: Go reads it as YAML 1.1, and prints it again. */

/** Beyond these, Go has only floating point. */
const WHOLE = { min: -(2n ** 63n), max: 2n ** 64n - 1n }

/** Undefined if it is no number. */
export function respelled(written: string): string | undefined {
  if (!/^[-+.\d]/.test(written) || written === '-0') return undefined
  const text = written.replaceAll('_', '')
  const [, sign, digits] = /^([-+]?)(0x[\da-f]{1,16}|0o?[0-7]{1,22}|0b[01]{1,64}|0|[1-9]\d{0,19})$/i.exec(text) ?? []
  if (digits !== undefined) {
    const whole = BigInt(digits.replace(/^0(?=\d)/, '0o')) * (sign === '-' ? -1n : 1n)
    if (whole >= WHOLE.min && whole <= WHOLE.max) return String(whole)
  }
  const value = Number(text)
  if (!/^[-+]?(?:\.\d+|\d+(?:\.\d*)?)(?:e[-+]?\d+)?$/i.test(text) || !Number.isFinite(value)) return undefined
  const isShort = value === 0 || (Math.abs(value) >= 1e-4 && Math.abs(value) < 1e6)
  return isShort ? String(value) : value.toExponential().replace(/(?<=e.)\d$/, '0$&')
}
