/** Signs and verifies requests with AWS Signature Version 4, which curl and most languages can produce. See protocols/api/spec.md. */
import { createHash, randomUUID, timingSafeEqual } from 'node:crypto'
import aws4 from 'aws4'
import { SIGNATURE_SCOPE, SKEW_MS_MAX, UNSIGNED_PAYLOAD } from '../../../protocols/api/api.ts'
import { AgentError } from '../../base/error.ts'
import type { Outgoing } from '../../tools/api/client.ts'
import type { Presented } from '../../tools/api/remote-server.ts'

const { region, service } = SIGNATURE_SCOPE
const AUTHORIZATION = new RegExp(
  `^AWS4-HMAC-SHA256 Credential=(\\w{1,64})/\\d{8}/${region}/${service}/aws4_request, ?SignedHeaders=([a-z0-9;-]{1,512}), ?Signature=([0-9a-f]{64})$`,
)
const DATE = /^(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z$/
const PAYLOAD_HEADER = 'x-amz-content-sha256'

export type Credentials = { accessToken: string; secretKey: string }

/** The headers that authenticate a request. */
export function signedHeaders(host: string, { method, path, body, isUpload }: Outgoing, credentials: Credentials) {
  const headers = {
    host,
    'x-amz-nonce': randomUUID(),
    [PAYLOAD_HEADER]: isUpload ? UNSIGNED_PAYLOAD : hashOf(body ?? ''),
  }
  return aws4.sign({ ...SIGNATURE_SCOPE, method, path, headers }, keysOf(credentials)).headers as Record<string, string>
}

/**
 * Checks a request's signature and date. The body is read only for an access token that exists. The caller must refuse replays until `expiresMs`.
 *
 * @throws {AgentError} `not-allowed`
 */
export async function verify<Token extends Credentials>(
  { request, body }: Presented,
  tokenOf: (accessToken: string) => Token | undefined,
  now: () => number = Date.now,
): Promise<{ token: Token; signature: string; expiresMs: number }> {
  const { headers } = request
  const [, accessToken = '', list = '', signature = ''] = AUTHORIZATION.exec(headers.authorization ?? '') ?? []
  const names = list.split(';')
  const date = String(headers['x-amz-date'])
  const signedMs = DATE.test(date) ? Date.parse(date.replace(DATE, '$1-$2-$3T$4:$5:$6Z')) : Number.NaN
  if (!names.includes('host') || !names.includes('x-amz-date') || Number.isNaN(signedMs))
    throw new AgentError('not-allowed', 'this request has no valid signature', {
      next: `Sign it with AWS Signature Version 4: curl --aws-sigv4 aws:amz:${region}:${service} --user TOKEN:SECRET`,
    })
  const declared = headers[PAYLOAD_HEADER]
  if (body === undefined && declared !== UNSIGNED_PAYLOAD)
    throw new AgentError('not-allowed', `an upload needs the header ${PAYLOAD_HEADER}: ${UNSIGNED_PAYLOAD}`)
  const token = tokenOf(accessToken)
  if (token === undefined) throw mismatch()
  const payloadHash = body === undefined ? UNSIGNED_PAYLOAD : hashOf(await body())
  const expected = signaturesOf(request, names, payloadHash, token)
  if (!expected.some((one) => timingSafeEqual(Buffer.from(one), Buffer.from(signature)))) throw mismatch()
  // After reading the body, which a sender can delay until its signature has been forgotten.
  if (Math.abs(now() - signedMs) >= SKEW_MS_MAX)
    throw new AgentError(
      'not-allowed',
      `the request is dated ${new Date(signedMs).toISOString()}, but the agent’s clock says ${new Date(now()).toISOString()}`,
      { next: `Correct the clock that is wrong. They may differ by ${SKEW_MS_MAX / 60_000} minutes.` },
    )
  return { token, signature, expiresMs: signedMs + SKEW_MS_MAX }
}

/** Over the canonical path and query, and over both as they were sent, which is what older versions of curl sign. */
function signaturesOf(
  request: Presented['request'],
  names: string[],
  payloadHash: string,
  token: Credentials,
): string[] {
  const { method, url } = request
  const headers = Object.fromEntries(names.map((name) => [name, String(request.headers[name] ?? '')]))
  const options = { ...SIGNATURE_SCOPE, method, path: url, headers, doNotModifyHeaders: true }
  const extraHeadersToInclude = Object.fromEntries(names.map((name) => [name, true]))
  const signer = new aws4.RequestSigner({ ...options, extraHeadersToInclude } as aws4.Request, keysOf(token))
  signer.datetime = String(headers['x-amz-date'])
  let lines: string[]
  try {
    lines = signer.canonicalString().split('\n').with(-1, payloadHash)
  } catch {
    // Invalid percent-encoding.
    return []
  }
  const [path = '', query = ''] = url.split(/\?(.*)/)
  const canonicalQuery = lines[2] ?? ''
  return [lines, lines.toSpliced(1, 2, path, canonicalQuery), lines.toSpliced(1, 2, path, query)].map((form) => {
    signer.canonicalString = () => form.join('\n')
    return signer.signature()
  })
}

function keysOf({ accessToken, secretKey }: Credentials): aws4.Credentials {
  return { accessKeyId: accessToken, secretAccessKey: secretKey }
}

function hashOf(body: Uint8Array | string): string {
  return createHash('sha256').update(body).digest('hex')
}

function mismatch(): AgentError {
  return new AgentError('not-allowed', 'the access token is unknown, or the signature does not match', {
    next: 'Check the access token and the secret key. `agent access-token ls` on the agent’s machine lists the tokens.',
  })
}
