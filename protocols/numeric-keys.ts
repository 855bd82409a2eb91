/**
 * The most keys of digits only in one map from outside. V8 stores those as array indices, and certain ones make it convert the whole map between
 * array and hash table, so that filling or copying it takes quadratic time: 150 KB took over ten seconds. These take 0.3 ms.
 */
export const NUMERIC_KEYS_MAX = 256

/** The longest key in a map from outside. V8 hashes one of over 16,383 characters by its length, so each is compared with all earlier ones in the process. */
export const KEY_BYTES_MAX = 8 * 1024
