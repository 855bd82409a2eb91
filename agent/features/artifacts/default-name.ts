/** The name that a file or folder is published under, unless the user chooses one. */

/** The limit in protocols/artifact. */
const NAME_LENGTH_MAX = 128

/** Undefined if too little of the file's name would be left. */
export function defaultNameOf(fileName: string): string | undefined {
  const name = fileName
    .replace(/[^0-9A-Za-z+\-._?=]+/g, '-')
    .replace(/^\.+/, '')
    .slice(0, NAME_LENGTH_MAX)
  // Without their letters, two folders would get the same name and replace each other. A leading dash reads as a flag.
  if (name.startsWith('-') || /\P{ASCII}{2}|(?!\p{ASCII})[\p{L}\p{M}]/u.test(fileName)) return undefined
  return name === '' ? 'unnamed' : name
}
