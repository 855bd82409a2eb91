/** Names that the helper for volumes shares with its units and with the agent. */

/** The name of a socket unit and its service. */
export const VOLUMES_UNIT = 'undernet-volumes'
export const VOLUMES_SOCKET = `/run/${VOLUMES_UNIT}.sock`
/** A second socket unit of that service, for Podman. */
export const DRIVER_UNIT = `${VOLUMES_UNIT}-driver`
