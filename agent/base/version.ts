/** The version from package.json, which bundling inlines. */
import manifest from '../../package.json' with { type: 'json' }

export const VERSION: string = manifest.version
