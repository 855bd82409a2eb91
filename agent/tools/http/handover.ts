/** Looks at the first bytes of accepted connections, and hands connections to HTTP servers that do not listen. */
import type { Server } from 'node:http'
import type { Socket } from 'node:net'

/**
 * Waits until `isEnough` holds for the connection's first bytes, and leaves them unread. Closes the connection and
 * returns undefined if the client stops sending or takes longer than `waitMs`.
 */
export function peek(
  socket: Socket,
  isEnough: (bytes: Buffer) => boolean,
  waitMs: number,
): Promise<Buffer | undefined> {
  return new Promise((resolve) => {
    // Held here, because bytes that are put back become readable again at once.
    let bytes = Buffer.alloc(0)
    const finish = (result: Buffer | undefined) => {
      clearTimeout(late)
      socket.off('readable', look).off('end', fail).off('close', fail)
      resolve(result)
    }
    const fail = () => {
      socket.destroy()
      finish(undefined)
    }
    const look = () => {
      const more = readBuffered(socket)
      if (more === null) return
      bytes = Buffer.concat([bytes, more])
      if (!isEnough(bytes)) return
      finish(bytes)
      socket.unshift(bytes)
    }
    const late = setTimeout(fail, waitMs)
    socket.on('readable', look).once('end', fail).once('close', fail)
  })
}

/** Returns the function that hands the server a connection. Close the server to stop its timers. */
export function handOverTo(server: Server): (socket: Socket) => void {
  // Node starts to enforce its timeouts on this event.
  server.emit('listening')
  return (socket) => {
    // The parser reads further input from the kernel. It must get what has been read already as one chunk: if the first
    // of several makes it pause, the next can fail an assertion that ends the process.
    if (socket.readableLength > 0) socket.unshift(readBuffered(socket))
    server.emit('connection', socket)
    socket.resume()
  }
}

/** Without a size, Node returns only the first chunk. */
function readBuffered(socket: Socket): Buffer | null {
  return socket.read(socket.readableLength || undefined)
}
