/** Some servers take a token in the URL's path. That is a login like any other, so it is used only for callers who may push. */

/** Long, with both letters and digits. */
const TOKEN_PATTERN = /(?=[a-z]*\d)(?=\d*[a-z])[a-z\d]{16}/i

export function seemsToHaveToken(url: string): boolean {
  return TOKEN_PATTERN.test(new URL(url).pathname)
}
