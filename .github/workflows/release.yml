# Pushing a tag such as v0.3.0 runs the tests and publishes a release: a Debian package and a tarball for amd64 and arm64, and their checksums.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need root, namespaces and loop devices, and Debian's builds of Podman, Nix and the other clients.
    container:
      image: node:26-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: git config --global safe.directory "$GITHUB_WORKSPACE" && .ci/run

  build:
    strategy:
      matrix:
        # Each architecture builds natively, because npm installs QUIC's native code only for its own.
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: test "$GITHUB_REF_NAME" = "v$(jq -r .version package.json)"
      - run: npm ci --no-audit --no-fund
      - run: npm run deb -- --arch ${{ matrix.arch }} --tarball
      - name: Install the tarball
        run: |
          tar xf dist/undernet_*.tar.gz -C "$RUNNER_TEMP"
          "$RUNNER_TEMP/undernet/agent" install
          agent uninstall --purge --yes
      - name: Install the package
        run: |
          sudo apt-get install -y ./dist/undernet_*.deb
          sudo agent status
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: dist/undernet_*
          if-no-files-found: error

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: sha256sum undernet_* > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" undernet_* SHA256SUMS --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
