/**
 * Keeps others' images out of a build. Podman reuses any image in its store whose history claims to be the next step, including one that an
 * app has brought, and has no setting to limit that. It does say which one it takes.
 */
import type { Podman } from '../podman/podman.ts'

/** Each step has such a name for a moment (Buildah's commit.go). Only Docker could publish an image under one. */
const STEP_NAME = /^docker\.io\/library\/[0-9a-f]{64}-tmp:latest$/

/** Whether this output of a build says that it has reused an image that was not built here. */
export async function reusesForeignStep(podman: Podman, output: string): Promise<boolean> {
  for (const [, id] of output.matchAll(/Using cache ([0-9a-f]{64})/g)) {
    const image = await podman.find<{ NamesHistory: string[] | null }>('GET', `/images/${id}/json`)
    if (!image?.NamesHistory?.some((name) => STEP_NAME.test(name))) return true
  }
  return false
}
