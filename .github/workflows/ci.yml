name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The job `full` adds the slow tests. It runs beside `ci`, so that a pull request gets its first result early.
  test:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: ci, command: .ci/run }
          - { name: full, command: cargo xtask test --full }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false

      - name: Free disk space for the build and the test images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      # The tests need root on Debian 12 and start their own Docker engine. A job container would have the socket of
      # the runner's engine mounted in its place. The anonymous volumes keep the nested engines off overlayfs.
      - name: Run the tests on Debian 12
        env:
          COMMAND: ${{ matrix.command }}
        run: |
          docker run --rm --interactive --init --privileged --cgroupns=host --env COMMAND --env CI=true \
            --volume /var/lib/docker --volume /tmp --volume /lib/modules:/lib/modules:ro \
            --volume "$GITHUB_WORKSPACE:/orca" --workdir /orca \
            rust:1-bookworm bash -euo pipefail <<'SCRIPT'
          git config --global --add safe.directory /orca
          rustup toolchain install
          curl -fsSL https://get.nexte.st/0.9.143/linux | tar -xz -C "$CARGO_HOME/bin"
          $COMMAND </dev/null
          SCRIPT

  # On macOS, the package `orca` is the client alone.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false

      - name: Build and test the client
        run: |
          rustup toolchain install
          packages=(--package orca --package orca-client --package orca-transfer)
          cargo build --locked "${packages[@]}" --bins --tests
          target/debug/orca --version
          cargo test --locked --no-fail-fast "${packages[@]}"
