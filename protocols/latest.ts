/** For a map that others can add to, and that forgets its oldest entry when it is full. */

/** Makes this entry the map's last, and drops the first if there are then more than `sizeMax`. */
export function setLatest<Key, Value>(map: Map<Key, Value>, key: Key, value: Value, sizeMax: number): void {
  map.delete(key)
  map.set(key, value)
  if (map.size > sizeMax) map.delete(map.keys().next().value as Key)
}
