# shellcheck shell=bash
# The start of the PostgreSQL benchmarks. It loads the library of the availability tests, and puts `orca` and `bed` in PATH.
# The first argument of the benchmark is the `orca` to measure.
#
# XTASK          an existing build of `xtask`; the default is `cargo xtask`
# ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
# shellcheck disable=SC2034,SC2154 # The variables are shared with the library of the availability tests.
ORCA_TEST_BINARY=$(realpath -e "$1")
XTASK=${XTASK:+$(realpath -e "$XTASK")}
cd "$(dirname "$0")/.."
if [ -e target/cluster ]; then
    echo "test machines already exist; remove them with \`cargo xtask cluster down\`" >&2
    exit 2
fi
if [ -z "$XTASK" ]; then
    cargo build --quiet -p xtask
    XTASK=$(realpath -e "${CARGO_TARGET_DIR:-target}/debug/xtask")
fi

# xtask derives the repository from CARGO_MANIFEST_DIR.
export ORCA_TEST_BINARY XTASK CARGO_MANIFEST_DIR=$PWD/xtask LC_ALL=C RECONNECT_SECS=0.1
SLOT=${ORCA_BED_SLOT:-0} BED_DIR=$PWD/target/cluster POSTGRES_MAJOR=15
# shellcheck source=tests/long/availability/standby.sh
. tests/long/availability/standby.sh
writer_machines=()

mkdir "$directory/bin"
ln -s "$ORCA_TEST_BINARY" "$directory/bin/orca"
# shellcheck disable=SC2016 # expanded by the new script
printf '#!/bin/sh\nexec "$XTASK" cluster "$@"\n' | install /dev/stdin "$directory/bin/bed"
PATH=$directory/bin:$PATH
