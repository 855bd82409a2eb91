/** Where a relative path lies in its project's directory volume. The place is the same wherever the project is checked out. */
import { posix } from 'node:path'

/** `./data` is at `project/data`, `~/data` at `home/data`, and `../../data` at `up2/data`. */
export function subpathOf(source: string): string {
  const isHome = /^~(?:\/|$)/.test(source)
  const parts = posix.join('.', isHome ? source.slice(1) : source).split('/')
  const ups = parts.filter((one) => one === '..').length
  const top = isHome ? `home${ups || ''}` : ups === 0 ? 'project' : `up${ups}`
  return [top, ...parts.slice(ups).filter((one) => one !== '' && one !== '.')].join('/')
}

/** The reverse of `subpathOf`. */
export function sourceAt(subpath: string): string {
  return subpath.replace(/^(project|home|up)(\d{0,3})/, (_, top: string, ups: string) =>
    [...(top === 'up' ? [] : [top === 'home' ? '~' : '.']), ...Array<string>(Number(ups)).fill('..')].join('/'),
  )
}
