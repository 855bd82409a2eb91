/** Socket filters: programs with which the kernel drops packets before the agent reads them (https://docs.kernel.org/networking/filter.html). They need no privileges. */
import { type FilterProgram, requireLibc } from '../libc.ts'

/** Classic BPF: an opcode, the jumps if true and if false, and an operand. */
export type Instruction = [code: number, ifTrue: number, ifFalse: number, operand: number]
export const OP = {
  loadWord: 0x20,
  loadHalf: 0x28,
  loadByte: 0x30,
  and: 0x54,
  multiply: 0x24,
  addX: 0x0c,
  toX: 0x07,
  return: 0x06,
}
export const JUMP = { always: 0x05, ifEqual: 0x15, ifAtLeast: 0x35, ifAnyBit: 0x45 }
export const DROP: Instruction = [OP.return, 0, 0, 0]
export const ACCEPT: Instruction = [OP.return, 0, 0, 0xffff_ffff]
/** Offsets count from the UDP header. */
export const UDP = { destinationPort: 2, payload: 8 }
/** SKF_NET_OFF: offsets from here are in the IP header. */
export const IP_HEADER = -0x10_0000

export function assemble(program: Instruction[]): FilterProgram {
  const words = program.flatMap(([code, ifTrue, ifFalse, operand]) => [
    code | (ifTrue << 16) | (ifFalse << 24),
    operand,
  ])
  return { length: program.length, filter: Uint32Array.from(words) }
}

/** Returns a function that replaces the filter of these sockets, and throws if any of them refuses it. */
export async function loadSetFilter(): Promise<(sockets: number[], program: Instruction[]) => void> {
  const libc = requireLibc()
  return (sockets, program) => {
    const described = assemble(program)
    const failed = sockets.filter((fd) => libc.attachFilter(fd, described) !== 0)
    if (failed.length > 0) throw new Error(`setsockopt: errno ${libc.errno()}`)
  }
}

/** Compares the accumulator with at most 255 values. */
export function ifAmong(values: number[], verdict: Instruction): Instruction[] {
  const comparisons = values.map((value, nth): Instruction => [JUMP.ifEqual, values.length - nth, 0, value])
  return [...comparisons, [JUMP.always, 0, 0, 1], verdict]
}
