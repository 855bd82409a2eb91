/** A stop or removal that Podman reports as failed, although the container has ended. */
import { expect, it } from 'vitest'
import { removeContainer, stopContainer } from '../../../../../agent/features/apps/podman/containers.ts'
import { type Podman, podmanError } from '../../../../../agent/features/apps/podman/podman.ts'

const TEARDOWN = 'rootless netns: kill network process: permission denied'

/** Fails the first change, which leaves the container with the given status. */
function failingOnce(Status: string | undefined) {
  const changes: string[] = []
  const find = async (method: string) => {
    if (method === 'GET') return Status && { State: { Status } }
    if (changes.push(method) === 1) throw podmanError(TEARDOWN)
    return undefined
  }
  return { podman: { find } as unknown as Podman, changes }
}

it.each(['exited', 'stopped', undefined])('goes on if the container is %s afterwards', async (status) => {
  await expect(stopContainer(failingOnce(status).podman, 'web')).resolves.toBeUndefined()
  const { podman, changes } = failingOnce(status)
  await removeContainer(podman, 'web')
  expect(changes).toEqual(['DELETE', 'DELETE'])
})

it.each([stopContainer, removeContainer])('fails if it still runs', async (change) => {
  await expect(change(failingOnce('running').podman, 'web')).rejects.toThrow(TEARDOWN)
})
