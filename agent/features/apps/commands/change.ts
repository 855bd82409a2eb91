/** `agent stop`, `resume`, `restart`, `rollback` and `rm`: change an app on whichever members run it. */

import { isDirectoryVolume } from '../../../../protocols/run/directory-volume.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { type CommandLine, type CommandSpec, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { STOP_SERVICE } from '../../../tools/config/paths.ts'
import type { InstanceList, InstanceView } from '../schemas.ts'
import { instancePath, labelOf, plainVolumes, reportInstances, reportReplicated } from './ps.ts'

const REPLICA = 'NAME.1 means one replica.'
const PROJECT = 'The name of a compose project means all its services.'
const STOP_AGENT = `Name one, as in \`agent stop web\`. To stop the agent, run \`${STOP_SERVICE}\`, or press Ctrl-C where \`agent start\` is running.`
const OTHER_THINGS =
  '`agent ps` lists the apps. For other things, see `agent unpublish`, `agent member rm`, `agent service rm` and `agent image rm`.'

export function addStop(line: CommandLine): void {
  addChange(line, 'stop', {
    usage: 'stop [name...]',
    summary: 'stop an app',
    details: `It stays stopped, also after a reboot, until you run \`agent start NAME\`. ${REPLICA} ${PROJECT}`,
    examples: [['stop web', 'let open requests finish, then stop it']],
  })
}

export function addResume(line: CommandLine): void {
  addChange(line, 'start', {
    usage: 'resume <name...>',
    summary: 'start an app that was stopped',
    details: `\`agent start NAME\` does the same. A job runs again. ${REPLICA} ${PROJECT}`,
    examples: [['resume web', 'start it where it was, and wait until it is healthy']],
  })
}

export function addRestart(line: CommandLine): void {
  addChange(line, 'restart', {
    usage: 'restart <name...>',
    summary: 'stop an app and start it again',
    details: `It goes on if you press Ctrl-C. ${REPLICA} ${PROJECT} To restart the agent, run \`sudo systemctl restart undernet\`.`,
    examples: [['restart web', 'one replica after the other']],
  })
}

export function addRollback(line: CommandLine): void {
  addChange(line, 'rollback', {
    usage: 'rollback <name...>',
    summary: 'return an app to its previous version',
    details:
      'Volumes keep their current data. A second rollback undoes the first. The name of a compose project means the services that the last `agent up` updated.',
    examples: [['rollback web', 'one replica after the other']],
  })
}

export function addRm(line: CommandLine): void {
  const command = line
    .command({
      usage: 'rm <name...>',
      summary: 'stop an app and remove it',
      details: `Its volumes are kept, and the next app that names them runs on that machine. ${REPLICA}`,
      examples: [['rm web', 'remove it, but keep its data']],
    })
    .option(
      '--volumes',
      'also delete its volumes, unless they are replicated, stand for relative paths, or another app uses them',
    )
    .option('-y, --yes', 'do not ask')
    .option(...IN_NETWORK)
  type Options = { volumes?: boolean; yes?: boolean; network?: string }
  line.asks<[string[]], Options>(command, async (session, { volumes = false, yes = false, network }, refs) => {
    const { client, terminal, isJson } = session
    const listed = await Promise.all(
      refs.map((ref) =>
        client.get<InstanceList>('instances', { ref, network }).catch((error: unknown) => {
          if (!(error instanceof AgentError && error.message.startsWith('no app'))) throw error
          if (error.next?.startsWith('Did you mean')) throw error
          throw new AgentError(error.code, error.message, { next: OTHER_THINGS })
        }),
      ),
    )
    const data = listed.flatMap(({ instances }) =>
      instances.flatMap((one) =>
        plainVolumes(one).flatMap((name) => (isDirectoryVolume(name) ? [] : `${name} on ${one.node}`)),
      ),
    )
    const question = ['This deletes the data in:', ...new Set(data.map((one) => printable(`  ${one}`))), 'Delete it?']
    await consented(session, yes || !volumes || data.length === 0, question.join('\n'))
    const instances: InstanceList['instances'] = []
    for (const ref of new Set(refs)) {
      const removed = await client.delete<InstanceList>(
        instancePath(ref),
        { network, volumes: String(volumes) },
        session.interrupted(),
      )
      instances.push(...removed.instances)
      for (const one of isJson ? [] : removed.instances) {
        const kept = volumes ? '' : keptBy(one)
        terminal.print(printable(`Removed ${labelOf(one, removed.instances)} from ${one.node}.${kept}`))
      }
    }
    if (isJson) return terminal.json({ instances })
    reportReplicated(terminal, instances)
    const holder = volumes ? undefined : instances.find((one) => plainVolumes(one).length > 0)
    if (holder !== undefined) terminal.note(printable(howToDelete(holder)))
  })
}

function keptBy(instance: InstanceView): string {
  const [volumes, { node }] = [plainVolumes(instance), instance]
  if (volumes.length === 0) return ''
  const names = volumes.map((name) => `"${name}"`).join(', ')
  return volumes.length === 1 ? ` Its volume ${names} stays on ${node}.` : ` Its volumes ${names} stay on ${node}.`
}

function howToDelete(instance: InstanceView): string {
  const [volumes, { node, network }] = [plainVolumes(instance), instance]
  return `To delete that data, run \`agent volume rm ${volumes.join(' ')} --node ${node} --network ${network}\`.`
}

function addChange(line: CommandLine, action: string, spec: CommandSpec): void {
  const command = line.command(spec).option(...IN_NETWORK)
  line.asks<[string[]], { network?: string }>(
    command,
    async ({ client, terminal, isJson, interrupted }, { network }, refs) => {
      if (refs.length === 0) throw new AgentError('usage', 'which app should be stopped?', { next: STOP_AGENT })
      const signal = interrupted()
      const instances: InstanceList['instances'] = []
      for (const ref of refs) {
        const changed = await client.post<InstanceList>(instancePath(ref, action), { network }, signal)
        instances.push(...changed.instances)
        for (const replicas of isJson ? [] : Map.groupBy(changed.instances, ({ name }) => name).values())
          reportInstances(terminal, replicas)
      }
      if (isJson) terminal.json({ instances })
    },
  )
}
