# shellcheck shell=bash
# A server, and an agent with a PostgreSQL database of release POSTGRES_MAJOR that archives its WAL.
# shellcheck source=tests/long/availability/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/common.sh"

major=${POSTGRES_MAJOR:-18}
image=orca-test/postgres-conda:$major
repository=/srv/shared/backups
data_path=/var/lib/postgresql
[ "$major" -ge 18 ] || data_path+=/data

# Prints the service $1 with the volume $2.
service_toml() {
    cat <<END
[[service]]
name = "$1"
image = "$image"
port = 5432
readiness = { exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"], timeout_secs = 20 }
volume = [{ name = "$2", path = "$data_path" }${3:+, $3}]
END
}

# $1 is one more volume of the database, and $2 one more variable.
start_database() {
    setup bed up --servers 1 --agents 1 --systemd
    for machine in 1 2; do
        offline $machine
        docker save "$image" | setup bed sh $machine docker load
    done

    mkdir "$directory/shop"
    echo "backup = { repository = \"$repository\" }" >"$directory/shop/cluster.toml"
    cat >"$directory/shop/service.toml" <<END
project = "shop"
$(service_toml db data "${1:-}")
env = { POSTGRES_PASSWORD = "test"${2:+, $2} }
backup = { archive_wal = true }
END

    setup orca drain -y n1
    setup orca deploy -y -f "$directory/shop"
    setup orca undrain n1
    within 120 has_periods 1
    # The base is followed by a backup of the image, which would write to a repository that a case has removed.
    within 120 is_idle
    query 'CREATE TABLE orders (id int PRIMARY KEY, at timestamptz DEFAULT clock_timestamp())'
}

# Runs the statement $1 in the service $2.
query() {
    orca exec "shop/${2:-db}" -- psql -XAtq -U postgres -c "$1" </dev/null
}

expect_query() {
    local actual
    actual=$(query "$1" "${3:-db}")
    [ "$actual" = "$2" ] || fail "$1 returned $actual instead of $2"
}

# Commits each of the orders $1 to $2 separately.
insert_orders() {
    query "DO \$\$ BEGIN FOR n IN $1..$2 LOOP INSERT INTO orders VALUES (n); COMMIT; END LOOP; END \$\$"
}

# Expects exactly the orders 1 to $1, in a server that accepts writes.
expect_orders() {
    expect_query 'SELECT count(*), max(id), pg_is_in_recovery() FROM orders' "$1|$1|f" "${2:-db}"
}

# Prints the next whole second in the time zone TZ, when it has passed.
next_second() {
    local second=$(($(date +%s) + 1))
    within 5 has_passed $second
    date --date "@$second" '+%F %T'
}

has_passed() {
    [ "$(date +%s%3N)" -gt "${1}001" ]
}

is_idle() {
    ! orca operation ls | grep -E ' (running|queued) '
}

has_periods() {
    orca backup list --json | python3 -c '
import json, sys
periods = [period for volume in json.load(sys.stdin)["volumes"] for period in volume.get("recoverable", [])]
sys.exit(len(periods) < int(sys.argv[1]))' "$1"
}

# Prints the archived segment that was uploaded last.
newest_segment() {
    bed sh 1 sh -c "ls -t $repository/orca/wal/*/*/* | head -n 1"
}
