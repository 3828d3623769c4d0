name: Add swap
description: Adds 8 GB of swap. The `dist` build for ARM64 needs more than a standard runner's 16 GB of memory.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        # A job in a container runs as root, and has no sudo.
        as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
        # This directory is on the host's disk even in a container. OverlayFS cannot hold a swap file.
        file="$(dirname "$GITHUB_WORKSPACE")/swap"
        as_root install -m 600 /dev/null "$file"
        as_root fallocate --length 8G "$file"
        as_root mkswap "$file"
        as_root swapon "$file"
