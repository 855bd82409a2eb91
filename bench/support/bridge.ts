/** Machines as network namespaces on a bridge in another, whose links can be cut. Needs root, iproute2 and nftables. */
import { execFileSync } from 'node:child_process'

export class Bridge<Node extends string> implements Disposable {
  readonly #prefix: string
  readonly #nodes: readonly Node[]
  readonly #stack = new DisposableStack()

  constructor(name: string, nodes: readonly Node[]) {
    this.#prefix = `${name}${process.pid}`
    this.#nodes = nodes
    const hub = `${this.#prefix}hub`
    for (const namespace of [hub, ...nodes.map((node) => this.placeOf(node).namespace)]) {
      ip(`netns add ${namespace}`)
      this.#stack.defer(() => ip(`netns del ${namespace}`))
    }
    ip(`-n ${hub} link add br0 up type bridge`)
    for (const node of nodes) {
      const within = `-n ${this.placeOf(node).namespace}`
      ip(`${within} link add eth0 type veth peer name ${node} netns ${hub}`)
      ip(`-n ${hub} link set ${node} master br0 up`)
      ip(`${within} addr add ${this.#addressOf(node)}/24 dev eth0`)
      for (const link of ['eth0', 'lo']) ip(`${within} link set ${link} up`)
    }
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  /** Options for an agent on this machine. */
  placeOf(node: Node): { namespace: string; listen: string } {
    return { namespace: `${this.#prefix}${node}`, listen: `/ip4/${this.#addressOf(node)}/tcp/4001` }
  }

  /** Drops its packets silently, in both directions. */
  cut(node: Node): void {
    const chain = (hook: string, side: string) =>
      `chain ${hook} { type filter hook ${hook} priority 0; ${side} eth0 drop; };`
    this.#run(node, 'nft', `table inet partition { ${chain('input', 'iifname')} ${chain('output', 'oifname')} }`)
  }

  heal(node: Node): void {
    this.#run(node, 'nft', 'delete table inet partition')
  }

  receivedBytes(node: Node): number {
    return Number(this.#run(node, 'cat', '/sys/class/net/eth0/statistics/rx_bytes'))
  }

  #run(node: Node, ...words: string[]): string {
    return execFileSync('ip', ['netns', 'exec', this.placeOf(node).namespace, ...words], { encoding: 'utf8' })
  }

  #addressOf(node: Node): string {
    return `10.78.0.${this.#nodes.indexOf(node) + 1}`
  }
}

function ip(words: string): void {
  execFileSync('ip', words.split(' '))
}
