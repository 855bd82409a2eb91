/** An HTTP server without manners: it hands each request's socket to the test, along with responses in every framing and encoding. */
import { once } from 'node:events'
import { type AddressInfo, createServer, type Socket } from 'node:net'
import { createServer as createTlsServer } from 'node:tls'
import { brotliCompressSync, constants, deflateSync, gzipSync, zstdCompressSync } from 'node:zlib'

const FRAMINGS = ['1.0', '1.0 with length', 'close', 'keep-alive', 'chunked'] as const
const ENCODINGS = {
  identity: (bytes: Buffer) => bytes,
  gzip: (bytes: Buffer) => gzipSync(bytes),
  deflate: (bytes: Buffer) => deflateSync(bytes),
  br: (bytes: Buffer) => brotliCompressSync(bytes, { params: { [constants.BROTLI_PARAM_QUALITY]: 1 } }),
  zstd: (bytes: Buffer) =>
    Buffer.concat([bytes.subarray(0, 9), bytes.subarray(9)].map((part) => zstdCompressSync(part))),
}
export type Shape = { framing: (typeof FRAMINGS)[number]; encoding: keyof typeof ENCODINGS }
export const SHAPES = FRAMINGS.flatMap((framing) =>
  Object.keys(ENCODINGS).map((encoding) => ({ framing, encoding }) as Shape),
)

/** The bytes of a 200 response. */
export function rawResponse(content: Buffer, { framing, encoding }: Shape, headers: string[] = []): Buffer {
  const body = ENCODINGS[encoding](content)
  const lines = [
    `HTTP/${framing.startsWith('1.0') ? '1.0' : '1.1'} 200 OK`,
    `content-encoding: ${encoding}`,
    ...headers,
  ]
  if (framing === 'close') lines.push('connection: close')
  if (framing === 'chunked') lines.push('transfer-encoding: chunked')
  else if (framing !== '1.0') lines.push(`content-length: ${body.byteLength}`)
  const [before, after] = framing === 'chunked' ? [`${body.byteLength.toString(16)}\r\n`, '\r\n0\r\n\r\n'] : ['', '']
  return Buffer.concat([Buffer.from(`${lines.join('\r\n')}\r\n\r\n${before}`), body, Buffer.from(after)])
}

/** Assumes that each request arrives in one piece, as small ones do on loopback. With `pem`, a key and a certificate, it speaks HTTPS. */
export async function rawServer(answer: (socket: Socket, path: string, request: string) => unknown, pem?: string) {
  const sockets = new Set<Socket>()
  const accept = (socket: Socket) => {
    sockets.add(socket)
    socket.on('error', () => undefined).on('close', () => sockets.delete(socket))
    socket.on('data', (bytes) => answer(socket, String(bytes).split(' ')[1] ?? '', String(bytes)))
  }
  const server = pem
    ? createTlsServer({ noDelay: true, key: pem, cert: pem }, accept)
    : createServer({ noDelay: true }, accept)
  await once(server.listen(0, '127.0.0.1'), 'listening')
  return {
    url: new URL(`${pem ? 'https' : 'http'}://127.0.0.1:${(server.address() as AddressInfo).port}`),
    sockets,
    [Symbol.dispose]() {
      server.close()
      for (const socket of sockets) socket.destroy()
    },
  }
}
