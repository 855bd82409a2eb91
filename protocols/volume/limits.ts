/** The limits that users choose within. This file has no imports, so that the command line can check its input. */

export const COPIES_MAX = 8
/** btrfs resizes nothing to less, and a copy must be able to grow for a moment. */
export const SIZE_BYTES_MIN = 256 * 1024 * 1024
export const SIZE_BYTES_MAX = 2 ** 47
