/**
 * `npm run soak -- nix [SUITE]`: the tests that run Nix, with the Nix of a newer Debian suite instead of the installed one. Needs root and Debian's
 * mirror. The packages are only unpacked, and run with their own C library on an empty /nix, because a newer Nix would upgrade the machine's database.
 *
 * CI does not run this: Debian's testing suite changes daily.
 */
import { spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'

const SUITE = 'forky'
const TESTS = ['agents', 'cache', 'liars', 'push', 'side-files', 'signers', 'storage', 'store-share', 'upstream']

const SCRIPT = `
  set -eu
  chmod 755 "$root"
  mkdir -p "$root"/{lists/partial,archives/partial,commands,nix}
  mirror=$(apt-get indextargets --format '$(LABEL) $(REPO_URI)' | awk '$1 == "Debian" { print $2; exit }')
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$root/sources.list"
  touch "$root/status"
  apt=(apt-get -qq -o Dir::Etc::SourceList="$root/sources.list" -o Dir::Etc::SourceParts=- -o Dir::Cache="$root"
    -o Dir::State="$root" -o Dir::State::Status="$root/status")
  "\${apt[@]}" update
  "\${apt[@]}" install --download-only --no-install-recommends nix-bin
  for package in "$root"/archives/*.deb; do dpkg-deb --extract "$package" "$root/files"; done
  libraries=$(echo "$root"/files/usr/lib/*-linux-gnu)
  for program in "$root"/files/usr/bin/nix*; do
    command=$root/commands/$(basename "$program")
    printf '#!/bin/sh\\nexec %s --library-path %s %s "$@"\\n' "$libraries"/ld-linux* "$libraries" "$program" >"$command"
    chmod +x "$command"
  done
  mount --bind "$root/nix" /nix
  export PATH=$root/commands:$PATH NIX_REMOTE=local NIX_CONFIG="build-hook = $root/commands/nix __build-remote"
  nix-store --init
  nix --version
  npm run test:all -- "$@"
`

const root = mkdtempSync(join(tmpdir(), 'undernet-nix-'))
const files = ['test/agent/features/nix/', ...TESTS.map((name) => `test/lab/nix/nix-${name}.test.ts`)]
const env = { ...process.env, root, suite: process.argv[3] ?? SUITE }
const { status } = spawnSync('unshare', ['--mount', 'bash', '-c', SCRIPT, 'bash', ...files], { env, stdio: 'inherit' })
rmSync(root, { recursive: true, force: true })
process.exit(status ?? 1)
