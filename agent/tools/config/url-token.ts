/** Some servers take a token in the URL's path. That is a login like any other, so it is used only for callers who may push. */

const TOKEN_PATTERNS = [
  // Long, with both letters and digits.
  /(?=[a-z]*\d)(?=\d*[a-z])[a-z\d]{16}/i,
  // A UUID.
  /[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}/i,
  // Long, with more capitals than a name has, as in base64.
  /\/(?=[^/]*[a-z])(?=(?:[^/A-Z]*[A-Z]){5})[^/]{16}/,
]

export function seemsToHaveToken(url: string): boolean {
  const { pathname } = new URL(url)
  return TOKEN_PATTERNS.some((pattern) => pattern.test(pathname))
}
