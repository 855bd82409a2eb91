/** Preloaded into an agent that runs from its sources (`--import`): it tells peers that it has whatever they ask about. */
import { StreamBlobSource } from '../../../agent/engine/content/serve/blob-source.ts'

StreamBlobSource.prototype.have = async () => ({ sizeBytes: 1, pieces: 'all' })
