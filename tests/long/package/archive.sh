#!/bin/bash
# archive.sh RELEASE_DIRECTORY: install.sh installs a release that serves an application, and can replace it.
# shellcheck source=/dev/null
source "$(dirname "$0")/common.sh"

URL=http://127.0.0.1:8000
INSTALL="curl -fsSL $URL/install.sh | sh -s -- --from $URL"

start_machine
cp -r "$1" "${SHARED:?}/release"
setup on_machine systemd-run /usr/bin/python3 -m http.server --bind 127.0.0.1 --directory /srv/shared/release 8000
within 30 on_machine curl -fsS "$URL/releases.txt"

step "install the archive"
expect_on_machine 0 'is installed: /usr/local/bin/orca' sh -c "$INSTALL"
start_node orca
expect_node_binary /usr/local/bin/orca
deploy_application

step "install it again, and follow the script's advice"
under_traffic expect_on_machine 0 'systemctl reload orca$' sh -c "$INSTALL"
under_traffic setup on_machine systemctl reload orca
expect_node_binary /usr/local/bin/orca

step "install it in another place"
expect_on_machine 0 'The node on this machine runs /usr/local/bin/orca' sh -c "$INSTALL --prefix /opt/orca"
step passed
