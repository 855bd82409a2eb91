/**
 * The configuration syntax for offers (`web=127.0.0.1:8080?check=http:/health&label=tier:front`) and forwards (`web.home=127.0.0.1:8000`). Each is a
 * single line without spaces, so it also fits in a flag or an environment variable.
 */
import { isGoodName, LABEL_KEY_PATTERN, LABEL_VALUE_PATTERN } from '../../../protocols/membership/words.ts'
import { type Kind, quoted, quotedOption } from '../../tools/config/values.ts'
import { parseServiceName } from './internal-names.ts'

export const PROTOS = ['tcp', 'udp', 'http'] as const
const WEIGHT_MAX = 1_000
const PORT_MAX = 65_535
const CHECK_PATTERN = /^(tcp|none|http:\/[!-~]{0,255})$/
/** `NAME=ENDPOINT?OPTIONS`. */
const WRITTEN_PATTERN = /^([^=?]+)=([^?]+)(?:\?(.*))?$/s
const OFFER_KEYS = ['proto', 'check', 'label', 'weight', 'network', 'proxy-protocol']
const FORWARD_KEYS = ['proto', 'sticky', 'host']
/** A host name as web clients send it, without the port. */
export const WEB_HOST_PATTERN = /^(?=.{1,253}$)[0-9a-z_-]{1,63}(\.[0-9a-z_-]{1,63})*$/i

/** An offer as the user specified it. */
export type WrittenOffer = {
  name: string
  host: string
  port: number
  /** Undefined if it is to be detected. */
  proto: (typeof PROTOS)[number] | undefined
  /** `tcp`, `http:/path` or `none`. */
  check: string
  labels: Record<string, string>
  weight: number
  proxyProtocol: boolean
  network: string | undefined
}

export type WrittenForward = {
  name: string
  host: string
  port: number
  proto: (typeof PROTOS)[number]
  isSticky: boolean
  webHosts: string[]
}

export const offerText: Kind<string> = {
  form: { is: 'text', what: 'like web=127.0.0.1:8080', pattern: WRITTEN_PATTERN },
  read: (raw) => checked(raw, parseOffer),
  show: (value) => value,
}
export const forwardText: Kind<string> = {
  form: { is: 'text', what: 'like web.home=127.0.0.1:8000', pattern: WRITTEN_PATTERN },
  read: (raw) => checked(raw, parseForward),
  show: (value) => value,
}

/** @throws {Error} whose message completes a sentence that starts with the setting's name */
export function parseOffer(text: string): WrittenOffer {
  const { name, host, port, query } = parts(text, OFFER_KEYS)
  if (!isGoodName(name)) throw new Error(`has ${quoted(name)}, which is not a valid service name: use a-z, 0-9 and -`)
  if (port === 0) throw new Error('needs the port of the application')
  const named = query.get('proto')
  const proto = named === null ? undefined : protoIn(named)
  const check = query.get('check') ?? (proto === 'udp' ? 'none' : 'tcp')
  if (!CHECK_PATTERN.test(check) || (proto === 'udp' && check !== 'none'))
    throw new Error(`has an invalid check; use tcp, http:/path or none (UDP supports only none)`)
  const weight = Number(query.get('weight') ?? 1)
  if (!Number.isInteger(weight) || weight < 0 || weight > WEIGHT_MAX)
    throw new Error(`has a weight that is not a whole number from 0 to ${WEIGHT_MAX}`)
  const proxyProtocol = query.get('proxy-protocol') === 'yes'
  const network = query.get('network') ?? undefined
  return { name, host, port, proto, check, labels: labelsIn(query.getAll('label')), weight, proxyProtocol, network }
}

/** @throws {Error} as parseOffer */
export function parseForward(text: string): WrittenForward {
  const { name, host, port, query } = parts(text, FORWARD_KEYS)
  if (parseServiceName(name) === undefined)
    throw new Error(`has ${quoted(name)}, which is not a service name like web, web.home or web.nas.home.internal`)
  const webHosts = query.getAll('host')
  const wrong = webHosts.find((one) => !WEB_HOST_PATTERN.test(one))
  if (wrong !== undefined)
    throw new Error(`has the host ${quoted(wrong)}, which is not a host name like wiki.example.org`)
  const proto = protoIn(query.get('proto') ?? 'tcp')
  return { name, host, port, proto, isSticky: query.get('sticky') === 'yes', webHosts }
}

/** Parses `key:value` pairs. @throws {Error} */
export function labelsIn(texts: readonly string[]): Record<string, string> {
  const labels: Record<string, string> = {}
  for (const text of texts) {
    const [key = '', value = ''] = text.split(/[:=](.*)/s)
    if (!LABEL_KEY_PATTERN.test(key) || !LABEL_VALUE_PATTERN.test(value))
      throw new Error(`has ${quoted(text)}, which is not a valid label`)
    labels[key] = value
  }
  return labels
}

/** Parses `[HOST:]PORT`. The host defaults to loopback. @throws {Error} */
export function endpointIn(text: string): { host: string; port: number } {
  const [, bracketed, plain, digits] = /^(?:\[([\w.:%-]+)\]:|([\w.-]+):)?(\d{1,5})$/.exec(text) ?? []
  const port = Number(digits)
  if (digits === undefined || port > PORT_MAX)
    throw new Error(`has ${quoted(text)}, which is neither a port nor host:port, such as 8080 or localhost:8080`)
  return { host: bracketed ?? plain ?? '127.0.0.1', port }
}

function parts(text: string, known: readonly string[]) {
  const [, name = '', where = '', search = ''] = WRITTEN_PATTERN.exec(text) ?? []
  // The = may be part of a URL's password.
  if (name === '' || /[:@]/.test(name)) throw new Error(`must be like web=127.0.0.1:8080, not ${quoted(text)}`)
  // First, since what follows a ? in a URL's password is no option.
  const endpoint = endpointIn(where)
  const query = new URLSearchParams(search)
  const keys = [...query.keys()]
  const other = keys.find((key) => !known.includes(key))
  if (other !== undefined) {
    // It may be the rest of the check's query.
    const isSecret = keys.slice(0, keys.indexOf(other)).includes('check')
    const which = isSecret
      ? 'an unknown option after its check (write & in a check as %26)'
      : `the unknown option ${quotedOption(other)}`
    throw new Error(`has ${which}; valid options are ${known.join(', ')}`)
  }
  return { name, query, ...endpoint }
}

function protoIn(text: string): (typeof PROTOS)[number] {
  const proto = PROTOS.find((one) => one === text)
  if (proto === undefined) throw new Error(`has the protocol ${quoted(text)}; valid protocols are ${PROTOS.join(', ')}`)
  return proto
}

function checked(raw: unknown, parse: (text: string) => unknown): string {
  if (typeof raw !== 'string') throw new Error(`must be a string, like "web=127.0.0.1:8080"`)
  parse(raw)
  return raw
}
