/** Makes the commands that a message advises work as typed on a machine in several networks, where they would fail or mean the default one. */
import { printable, shellWord } from './printable.ts'

/** More than any name or id. Another machine's reply may choose both the network and how often it is inserted. */
const NETWORK_LENGTH_MAX = 128
/** The commands that take --network. A test compares this with their declarations, which are too slow to load for one message. */
const IN_ANY_NETWORK = 'publish|unpublish|search|show|get|history|pin(?! ls)|content'
const IN_CLOSED_NETWORK = [
  'service|member|invite(?! rm| show| dial)|allow|deny|policy(?! check)|dashboard --share|image ls',
  'run|up|down|build|ps|logs|exec|cp|stats|stop|start(?= \\w)|resume|restart|rollback|move|rm|vpc|volume(?! close)',
  'vpn (?:up|down|guest)|route(?! ls)|exit(?! off\\b)',
].join('|')

/** Adds --network to each command in backticks that takes it and lacks it. */
export function adviceIn(network: string | undefined, text: string): string {
  if (network === undefined || network.length > NETWORK_LENGTH_MAX) return text
  const commands = network === 'open' ? IN_ANY_NETWORK : `${IN_ANY_NETWORK}|${IN_CLOSED_NETWORK}`
  // Up to a redirection, or to the words for a container.
  const advised = new RegExp(`\`agent (?:${commands})(?=[ \`])[^\`]*?(?= > | -- |\`)`, 'g')
  const flag = ` --network ${shellWord(printable(network))}`
  return text.replace(advised, (command) => (/ --(network|help)\b/.test(command) ? command : command + flag))
}
