#!/bin/bash
# The binary of `cargo install`, which is in ORCA_TEST_BINARY, serves an application.
# shellcheck source=/dev/null
source "$(dirname "$0")/common.sh"

INSTALLED=/root/.cargo/bin/orca

start_machine
setup on_machine install -D /dev/stdin "$INSTALLED" <"${ORCA_TEST_BINARY:?}"
start_node "$INSTALLED"

step "the node runs a copy, which \`cargo uninstall\` does not remove"
setup on_machine rm "$INSTALLED"
expect_node_binary /usr/local/bin/orca
deploy_application
step passed
