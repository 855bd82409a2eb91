/** The limits that users choose within. This file has no imports, so that the command line can check its input. */

export const COPIES_MAX = 8
/** btrfs needs this much for itself and a little data. */
export const SIZE_BYTES_MIN = 128 * 1024 * 1024
export const SIZE_BYTES_MAX = 2 ** 47
