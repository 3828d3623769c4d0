# shellcheck shell=sh
# The steps of `orca node add`, `orca backup recover` and `orca update --ssh` on a host. The CLI sends this file,
# followed by one quoted call. Every function can be repeated after an interruption.
set -eu
# The search path of systemd services, so that the checks find the programs that Orca will run.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin LC_ALL=C
# Orca must use the server of this host, and must not save a context for the user of sudo.
export ORCA_CONTEXT=/dev/null
unset ORCA_TOKEN ORCA_ADDRESS SUDO_UID DOCKER_HOST DOCKER_CONTEXT
umask 022
docker_config=/etc/docker/daemon.json

fail() {
    echo "$*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null 2>&1
}

# Prints how this user can become root.
privilege() {
    if [ "$(id -u)" = 0 ]; then
        echo root
    elif ! has sudo; then
        echo none
    elif sudo -k -n sh -c : 2>/dev/null; then
        echo sudo
    else
        echo password
    fi
}

# fact KEY COMMAND...: prints each line of the command's output as KEY=LINE. A missing command prints nothing.
fact() {
    key=$1
    shift
    "$@" 2>/dev/null | awk -v key="$key" '{ print key "=" $0 }'
}

# flag KEY COMMAND...: prints KEY=yes if the command succeeds.
flag() {
    key=$1
    shift
    if "$@" >/dev/null 2>&1; then echo "$key=yes"; fi
}

# Prints the facts of the host, and changes nothing.
inspect() {
    fact system uname -s
    fact architecture uname -m
    fact host_name uname -n
    fact distribution sed -n 's/^ID\(_LIKE\)\{0,1\}=//p' /etc/os-release
    flag systemd test -d /run/systemd/system
    for tool in base64 od sha256sum timeout ip; do
        has $tool || echo "missing=$tool"
    done
    fact disk df -Pk /var/lib
    fact address ip -o address show scope global
    # A documentation address takes the default route. Nothing is sent.
    fact route ip -o -4 route get 192.0.2.1
    fact listener ss -Hlntup
    if ufw status 2>/dev/null | grep -qx 'Status: active'; then echo firewall=ufw; fi
    if firewall-cmd --state >/dev/null 2>&1; then echo firewall=firewalld; fi
    flag firewall_opened test -e /etc/orca/firewall.json
    flag docker_unit systemctl cat docker.service
    flag docker_running timeout 20 docker --host unix:///var/run/docker.sock version
    fact docker_client docker --version
    fact docker_engine timeout 20 docker --host unix:///var/run/docker.sock version --format '{{.Server.Version}}'
    inspect_live_restore
    flag buildx docker buildx version
    has git || echo git_missing=yes
    inspect_orca
    fact time date +%s
}

# docker_info TEMPLATE
docker_info() {
    timeout 20 docker --host unix:///var/run/docker.sock info --format "$1"
}

# Prints one argument of the running engine on each line.
dockerd_arguments() {
    tr '\0' '\n' <"/proc/$(systemctl show --property=MainPID --value docker.service)/cmdline"
}

inspect_live_restore() {
    fact live_restore docker_info '{{.LiveRestoreEnabled}} {{.Swarm.LocalNodeState}}'
    fact dockerd_argument dockerd_arguments
    fact docker_config cat $docker_config
}

# data_directory COMMAND: prints the value of --data-dir in the unit's command line, without systemd's quoting.
data_directory() {
    printf '%s\n' "$1" |
        sed -n -e 's/.* --data-dir[ =]"\([^"]*\)".*/\1/p' -e t -e 's/.* --data-dir[ =]\([^ ]*\).*/\1/p' |
        sed -e 's/[$][$]/$/g' -e 's/%%/%/g'
}

inspect_orca() {
    start=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/orca.service 2>/dev/null || true)
    program=${start%% *}
    [ -x "$program" ] || program=/usr/local/bin/orca
    data=$(data_directory "$start")
    data=${data:-/var/lib/orca}
    flag enabled systemctl is-enabled orca.service
    flag running systemctl is-active orca.service
    flag witness test -e "$data/witness"
    flag sealing_key test -e "$data/node/sealing.pem"
    flag isolated test -e "$data/rehearsal.json"
    fact recovery cat "$data/recovery.json"
    fact listen cat "$data/address"
    if [ -x "$program" ]; then
        printf 'program=%s\n' "$program"
        fact version "$program" --version
    fi
    if [ -e "$data/node/identity.pem" ]; then
        # Only the node's certificate leaves the host, not the private key in the same file.
        printf certificate=
        awk '/^-----END CERTIFICATE/ { exit } found; /^-----BEGIN CERTIFICATE/ { found = 1 }' \
            "$data/node/identity.pem" | tr -d '\r' | base64 -d | od -An -v -tx1 | tr -d '\n'
        echo
    else
        fact checksum sha256sum /usr/local/bin/orca
    fi
}

# install_packages FAMILY engine|buildx|git
install_packages() {
    log=/var/log/orca-docker-install.log
    # With its output in a file, the package manager finishes even if the connection is lost.
    if ! "packages_$1" "$2" </dev/null >$log 2>&1; then
        tail -n 15 $log >&2
        fail "the complete output is in $log"
    fi
}

has_debian_package() {
    dpkg-query -W -f '${Status}' "$1" | grep -q 'ok installed'
}

packages_debian() {
    # The distribution's buildx could bring a second engine with it.
    if [ "$1" = buildx ] && ! has_debian_package docker-ce-cli && ! has_debian_package docker.io; then
        fail "Docker was not installed from docker.io or docker-ce; install buildx from the same source as Docker"
    fi
    # Without a terminal, needrestart may restart the host's other services.
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    # A new machine often runs its own updates, which hold the locks. `apt-get update` cannot wait for them.
    attempts=0
    until output=$(apt-get update 2>&1); do
        attempts=$((attempts + 1))
        case $output in
            *"Could not get lock"*) [ $attempts -lt 60 ] || break ;;
            *) break ;;
        esac
        sleep 5
    done
    printf '%s\n' "$output"
    # Completes an interrupted installation. If that is not possible, apt-get reports the cause.
    dpkg --configure -a || true
    if [ "$1" = git ]; then
        set -- git
    elif [ "$1" = buildx ] && has_debian_package docker-ce-cli; then
        set -- docker-buildx-plugin
    else
        if [ "$1" = engine ]; then set -- docker.io; else set --; fi
        # Debian 12 has neither package: docker.io contains a client with BuildKit.
        for package in docker-cli docker-buildx; do
            if apt-cache policy $package | grep -q 'Candidate: [0-9]'; then set -- "$@" $package; fi
        done
    fi
    apt-get -o DPkg::Lock::Timeout=300 install --yes --no-remove --no-upgrade "$@"
}

packages_fedora() {
    if [ "$1" = git ]; then
        dnf install -y git-core
    elif [ "$1" = engine ]; then
        dnf install -y moby-engine docker-buildx
    elif rpm -q docker-ce-cli; then
        dnf install -y docker-buildx-plugin
    else
        dnf install -y docker-buildx
    fi
}

# RHEL and its rebuilds do not package Docker.
packages_rhel() {
    if [ "$1" = git ]; then
        dnf install -y git-core
        return
    fi
    if [ "$1" = buildx ]; then
        dnf install -y docker-buildx-plugin
        return
    fi
    repository=/etc/yum.repos.d/docker-ce.repo
    if [ ! -e $repository ]; then
        curl -fsSL -o $repository.new https://download.docker.com/linux/rhel/docker-ce.repo || return
        mv $repository.new $repository || return
    fi
    dnf install -y docker-ce docker-ce-cli containerd.io docker-buildx-plugin
}

# The package contains buildx.
packages_amazon() {
    if [ "$1" = git ]; then
        yum install -y git-core
        return
    fi
    [ "$1" = engine ] || fail "upgrade the docker package to get buildx; the upgrade can restart the containers"
    yum install -y docker
}

packages_suse() {
    if [ "$1" = git ]; then
        zypper --non-interactive install git-core
        return
    fi
    if [ "$1" = engine ]; then set -- docker; else set --; fi
    zypper --non-interactive install "$@" docker-buildx
}

# A rehearsal needs the nft command. Every distribution has it in a package of this name.
install_nftables() {
    if has nft; then return; fi
    if has apt-get; then
        apt-get update || true
        DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install --yes --no-remove nftables
    elif has zypper; then
        zypper --non-interactive install nftables
    else
        yum install -y nftables
    fi
}

# start_unit UNIT
start_unit() {
    if ! systemctl --quiet enable "$1" || ! systemctl start "$1"; then
        journalctl --no-pager --output=cat --lines=15 --unit="$1" >&2 || true
        exit 1
    fi
}

# Docker's firewall rules need xt_addrtype. RHEL 10 and its rebuilds have it in a package that Docker does not require.
lacks_firewall_modules() {
    # In a container, the modules are those of its host.
    has dnf && has modinfo && [ -d "/lib/modules/$(uname -r)/kernel" ] && ! modinfo xt_addrtype >/dev/null 2>&1
}

start_docker() {
    if lacks_firewall_modules; then
        # Without the version, dnf installs the modules of the newest kernel, which may not be the running one.
        dnf install -y "kernel-modules-extra-$(uname -r)" </dev/null >>/var/log/orca-docker-install.log 2>&1 || true
        # Docker may have reached its start limit without the modules.
        systemctl reset-failed docker.service 2>/dev/null || true
    fi
    if (start_unit docker.service); then return; fi
    if lacks_firewall_modules; then
        fail "the running kernel lacks the module xt_addrtype; run 'dnf install kernel kernel-modules-extra' and reboot"
    fi
    exit 1
}

# engine ARGUMENT...: runs a Docker command against $socket. The status is 124 if it does not finish.
engine() {
    timeout 15 docker --host "unix://$socket" "$@"
}

# check_engine [SOCKET]: runs a container with the restrictions of Orca's containers, and prints "passed". If there is
# no result, it prints the reason. No registry is needed: the image is empty, and the command is Docker's init program.
check_engine() {
    socket=${1:-/var/run/docker.sock}
    if ! has docker || ! has timeout; then
        echo "the docker command or the timeout command is missing"
        return
    fi
    name=orca-engine-check-$(od -An -N8 -tx1 /dev/urandom | tr -d ' \n')
    image=orca.invalid/$name
    status=0
    # These bytes are an empty tar archive.
    output=$(head -c 1024 /dev/zero | engine import - "$image" 2>&1) || status=$?
    if [ $status = 0 ]; then
        output=$(engine run --rm --name "$name" --pull never --network none --log-driver json-file --init \
            --cap-drop NET_RAW --security-opt no-new-privileges:true "$image" /sbin/docker-init --version 2>&1) ||
            status=$?
        if [ $status != 0 ]; then engine rm --force "$name" >/dev/null 2>&1 || true; fi
        engine rmi --force "$image" >/dev/null 2>&1 || true
    fi
    case $status in
        0) echo passed ;;
        124) echo "Docker did not respond in time" ;;
        *)
            case $(engine info --format '{{.DockerRootDir}}' 2>/dev/null) in
                /var/snap/*) fail "$output
this is the Docker snap, which refuses no-new-privileges; replace it with docker.io or docker-ce" ;;
                *) fail "$output" ;;
            esac
            ;;
    esac
}

# add_live_restore_setting FILE: inserts the key and keeps the rest of the text. FILE is missing, empty or a JSON object.
add_live_restore_setting() {
    if grep -qs '"live-restore"' "$1"; then return; fi
    mkdir -p "${1%/*}"
    if grep -qs '"' "$1"; then
        # The copy has the owner and the mode of the file, which may contain the password of a proxy.
        cp -p "$1" "$1.new"
        awk '!done { done = sub(/[{]/, "{\n    \"live-restore\": true,") } 1' "$1" >"$1.new"
    else
        printf '{\n    "live-restore": true\n}\n' >"$1.new"
    fi
    sync "$1.new"
    mv -f "$1.new" "$1"
}

# A reload restarts no container. If the engine rejects the file, the change is undone, because Docker would not start.
enable_live_restore() {
    mkdir -p "${docker_config%/*}"
    file=$(readlink -f $docker_config)
    if [ -e "$file" ]; then cp -p "$file" "$file.orca-backup"; else rm -f "$file.orca-backup"; fi
    add_live_restore_setting "$file"
    if systemctl reload docker.service; then
        # The engine reads the file after the signal has been delivered.
        for _ in $(seq 40); do
            if [ "$(docker_info '{{.LiveRestoreEnabled}}')" = true ]; then
                rm -f "$file.orca-backup"
                return
            fi
            sleep 0.25
        done
    fi
    if [ -e "$file.orca-backup" ]; then mv -f "$file.orca-backup" "$file"; else rm -f "$file"; fi
    fail "Docker did not reload $docker_config, which is unchanged; 'journalctl -u docker' shows the cause"
}

# The unit is enabled by `orca install-service`, and has another name on an agent.
start_orca() {
    start_unit "$(systemctl show --property=Id --value orca.service)"
}

# install_binary SHA256 [MEMBER]: installs standard input, or this member of the archive on standard input.
install_binary() {
    mkdir -p /usr/local/bin
    # In the same directory, because /tmp may not allow execution, and because the rename must be atomic.
    work=$(mktemp -d /usr/local/bin/.orca.XXXXXX)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    cat >"$work/received"
    [ "$(sha256sum <"$work/received")" = "$1  -" ] || fail "the transfer is incomplete: its checksum differs"
    if [ $# -gt 1 ]; then
        tar -xzOf "$work/received" "$2" >"$work/orca"
    else
        mv "$work/received" "$work/orca"
    fi
    chmod 755 "$work/orca"
    "$work/orca" --version >/dev/null || fail "the binary does not run on this host"
    sync "$work/orca"
    mv -f "$work/orca" /usr/local/bin/orca
    sync /usr/local/bin
}

# set_update_key [KEY]: replaces the temporary key of `orca update --ssh` among the keys that the node trusts. Without KEY,
# it only removes the previous one.
set_update_key() {
    comment='untrusted comment: temporary key of orca update'
    file=$(readlink -f /etc/orca/release.pub || echo /etc/orca/release.pub)
    mkdir -p "${file%/*}"
    if [ -e "$file" ]; then
        cp -p "$file" "$file.new"
        awk -v comment="$comment" '$0 == comment { getline; next } 1' "$file" >"$file.new"
    else
        : >"$file.new"
    fi
    if [ $# -gt 0 ]; then printf '%s\n%s\n' "$comment" "$1" >>"$file.new"; fi
    if [ ! -s "$file.new" ]; then
        rm -f "$file.new" "$file"
        return
    fi
    sync "$file.new"
    mv -f "$file.new" "$file"
}
