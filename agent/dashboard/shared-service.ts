/** The name of the service that serves the read-only dashboard. It is of no use without its link. */
export const SHARED_SERVICE = 'undernet-dashboard'
