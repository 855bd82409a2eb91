/**
 * The schema version of each part: the number of steps it passes to `migrate`. The list is central because a database is judged as a whole
 * (is it too new, does it need a pre-upgrade copy?) before any part starts, and by `agent restore` and `agent doctor`, which load no parts.
 *
 * Unknown parts are ignored, since a newer agent may add some. A change that older agents must not overlook therefore needs a new version
 * of a part they know.
 */
export const SCHEMA_VERSIONS: Readonly<Record<string, number>> = {
  'access-tokens': 1,
  'address-range': 1,
  'artifact-pins': 1,
  artifacts: 2,
  catalog: 2,
  content: 5,
  'content-lies': 1,
  'content-notes': 1,
  'content-progress': 1,
  'earlier-blobs': 1,
  failover: 1,
  folders: 1,
  'former-names': 1,
  'given-names': 1,
  images: 3,
  invitations: 1,
  issuing: 1,
  'name-addresses': 1,
  networks: 1,
  nix: 2,
  'nix-held': 3,
  'nix-side-files': 1,
  oci: 3,
  'oci-answers': 1,
  'oci-fetched': 1,
  'oci-parts': 2,
  'oci-uploads': 1,
  peers: 2,
  'piece-lists': 1,
  'policy-history': 1,
  run: 1,
  'run-volumes': 1,
  services: 1,
  'store-shares': 1,
  trust: 1,
  'used-publishers': 1,
  'volume-driver': 1,
  'volume-leases': 1,
  volumes: 1,
  vpn: 1,
}
