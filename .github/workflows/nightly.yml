# Runs the full tier of tests, the long tests, new simulator seeds and a check for security advisories. The release workflow
# calls it before it publishes.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        task:
          - test --full
          - faults --rounds 3
          - sim --from ${{ github.run_number }}000
          - sim --workload failover --seeds 100000 --from ${{ github.run_number }}00000
          - long upgrade
          - long lifecycle
          - long data
          - long postgres-backup
          - long availability
          - long year
          - long wasm
          - long stream
          - long sleep
          - long node-add
          - long tutorial
          - long init
          - long templates
          - long recovery
          - long advice
          - long symptoms
          - long ai
          - long mcp
          - long arm64
          - long macos
          - long package
          - long compose
          - long nfs
          - long vm
          - long fuzz
          - long nixpacks
          - long images
          - long scheduling
          - long operations
          - long network
          - long proxy
          - long web
          - long workflows
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The upgrade test builds an earlier commit.
          fetch-depth: 0

      - name: Free disk space for the build and the test images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      - if: matrix.task == 'long arm64'
        uses: ./.github/actions/add-swap

      # ci.yml explains the container and its volumes.
      - name: Run the task on Debian 12
        env:
          TASK: ${{ matrix.task }}
        run: |
          docker run --rm --interactive --init --privileged --cgroupns=host --env TASK --env CI=true \
            --volume /var/lib/docker --volume /tmp --volume /lib/modules:/lib/modules:ro \
            --volume "$GITHUB_WORKSPACE:/orca" --workdir /orca \
            rust:1-bookworm bash -euo pipefail <<'SCRIPT'
          git config --global --add safe.directory /orca
          rustup toolchain install
          rustup target add wasm32-wasip2
          apt-get update
          apt-get install --yes --no-install-recommends libfuzzer-14-dev python3-venv
          curl -fsSL https://micro.mamba.pm/api/micromamba/linux-64/latest | tar -xj -C /usr/local bin/micromamba
          cargo xtask $TASK </dev/null
          SCRIPT

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false

      - name: Check the dependencies against the RustSec database
        run: |
          cargo install --locked cargo-audit
          cargo audit
