/** The units of the root helper for volumes (volumes/disk/helper.ts). */
export const VOLUMES_SOCKET = '/run/undernet-volumes.sock'
