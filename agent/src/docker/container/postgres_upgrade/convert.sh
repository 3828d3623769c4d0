#!/bin/sh
# Runs in a temporary container of the new PostgreSQL image, as the owner of the old data. It creates a database in the new
# volume, and loads a dump of the old server into it. The container shares the network of that server.
#
# Arguments:
#   1. `schema` to test the upgrade without rows, or `data` to perform it
#   2. the path of the old volume, which is read-only
#   3. the old data directory, relative to that path
#   4. the path of the new volume, which contains PGDATA
#   5. the port of the old server
#   6. the text of connect.sh, which finds the credentials of a superuser
# The remaining arguments are the service's options for the new server.
#
# On success, it prints the size of the old databases in bytes and then warnings, one per line. Otherwise it prints the cause.

scope=$1
old_volume=$2
old_directory=$3
new_volume=$4
port=$5
connect=$6
shift 6

work=$(mktemp -d) || exit
errors=$work/errors
unset PGHOSTADDR PGSERVICE PGTARGETSESSIONATTRS PGCLIENTENCODING
# A role or a database can have other defaults.
export PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off -c client_min_messages=error'
export PGAPPNAME=orca-upgrade PGCONNECT_TIMEOUT=30

fail() {
    printf '%s\n' "$1"
    exit 1
}

# Fails with the text $1 and the first errors of the programs. Their output can also have warnings.
fail_with_errors() {
    fail "$1: $(grep -aiE -m 2 'error|fatal' "$errors" || tail -n 3 "$errors")"
}

# Each of these runs a client program. Its database is PGDATABASE, because an argument would be read as a connection string.
on_old() {
    PGHOST=127.0.0.1 PGPORT=$port PGUSER=$old_user PGPASSWORD=$old_password "$@" 2>>"$errors"
}

on_new() {
    PGHOST=$work PGPORT=$port PGUSER=$superuser "$@" 2>>"$errors"
}

# Verbose errors can quote rows.
sql() {
    psql -XAtqw -v ON_ERROR_STOP=1 -v VERBOSITY=terse "$@"
}

# Sets `result` to the result of a query on the old server.
query_old() {
    result=$(on_old sql -c "$1") || fail_with_errors 'the old server cannot be queried'
}

# The node ends this container if the old server exits.
find_credentials() {
    while [ "$scope" = data ] && ! pg_isready --quiet --host=127.0.0.1 --port="$port" --username=postgres; do
        sleep 0.1
    done

    # shellcheck disable=SC2016 # expanded by the shell that psql starts
    printf '%s\n' '\! printf "%s\n" "$PGUSER" "$PGDATABASE" "$PGPASSWORD"' |
        sh -c "$connect" connect psql "$port" '' 127.0.0.1 >"$work/login" 2>"$errors" ||
        fail_with_errors 'cannot connect to the old server as a superuser'
    { IFS= read -r old_user && IFS= read -r PGDATABASE && IFS= read -r old_password; } <"$work/login"
    rm "$work/login"
    export PGDATABASE
}

# Fails with the text $2 and the names that the query $1 returns, if there are any.
refuse_if_any() {
    query_old "SELECT string_agg(name::text, ', ') FROM ($1) AS found (name)"
    [ -z "$result" ] || fail "$2: $result"
}

# A dump would omit these objects, or their state, without an error.
check_old_server() {
    refuse_if_any 'SELECT gid FROM pg_prepared_xacts' 'commit or roll back these prepared transactions first'
    refuse_if_any "SELECT datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'" \
        'allow connections to these databases, or drop them'
    refuse_if_any "SELECT spcname FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global')" \
        'move the data out of these tablespaces, and drop them'
    refuse_if_any 'SELECT subname FROM pg_subscription' 'these subscriptions would lose their position; drop them first'
}

# Calls the function $2 with each entry of the directory $1, hidden ones included.
for_each_entry() {
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        if [ -e "$entry" ] || [ -L "$entry" ]; then "$2" "$entry"; fi
    done
}

copy_entry() {
    { mkdir -p "$2" && cp -a "$1" "$2/"; } 2>>"$errors" || fail_with_errors 'cannot copy a file of the volume'
}

copy_unless_on_path() {
    [ "${1##*/}" = "$next" ] || copy_entry "$1" "$new_volume/$parent"
}

# Copies everything in the volume except the data directory, by visiting each directory on the way to it.
copy_other_files() {
    parent=.
    remaining=$old_directory
    while [ -n "$remaining" ]; do
        next=${remaining%%/*}
        for_each_entry "$old_volume/$parent" copy_unless_on_path
        parent=$parent/$next
        remaining=${remaining#"$next"}
        remaining=${remaining#/}
    done
}

# Copies an entry of the old data directory unless the server manages it. This keeps the configuration and certificates.
copy_unless_managed() {
    case ${1##*/} in
        PG_VERSION | postmaster.* | *.signal | backup_label* | backup_manifest | tablespace_map* | current_logfiles) ;;
        pg_xlog | pg_clog | .orca*) ;;
        *) [ -d "$PGDATA/${1##*/}" ] || copy_entry "$1" "$PGDATA" ;;
    esac
}

create_cluster() {
    query_old 'SELECT rolname FROM pg_roles WHERE oid = 10'
    superuser=$result
    query_old "SELECT pg_encoding_to_char(encoding), datcollate, datctype FROM pg_database WHERE datname = 'template0'"
    IFS='|' read -r encoding collation character_type <<END
$result
END

    copy_other_files
    # `initdb` would make the parents private, and an image with another user ID changes only the owner of PGDATA.
    mkdir -p "$(dirname "$PGDATA")" 2>>"$errors" || fail_with_errors 'cannot create the new data directory'
    initdb --no-sync --auth=reject --username="$superuser" --encoding="$encoding" --lc-collate="$collation" \
        --lc-ctype="$character_type" >/dev/null 2>>"$errors" || fail_with_errors 'cannot create the new database'
    for_each_entry "$old_volume/$old_directory" copy_unless_managed
}

# No background worker, such as a job scheduler, may change the data.
start_server() {
    postgres "$@" -c listen_addresses= -c port="$port" -c unix_socket_directories="$work" -c external_pid_file="$work/pid" \
        -c archive_mode=off -c synchronous_standby_names= -c autovacuum=off -c max_worker_processes=0 \
        -c logging_collector=off -c log_destination=stderr -c log_statement=none -c log_line_prefix= -c lc_messages=C \
        >"$work/log" 2>&1 &
    server=$!

    until grep -qs '^ready' "$PGDATA/postmaster.pid"; do
        kill -0 "$server" 2>/dev/null ||
            fail "the new server does not start with the current settings: $(tail -n 3 "$work/log")"
        sleep 0.05
    done
}

stop_server() {
    kill -INT "$server"
    wait "$server" || fail "the new server did not shut down cleanly: $(tail -n 3 "$work/log")"
}

# Loads the output of the dump command in the other arguments through the database $1 of the new server.
load() {
    target=$1
    shift
    # A pipeline has only the exit code of its last command, and a dump that ends early can be valid SQL.
    { "$@" || : >"$work/failed"; } | PGDATABASE=$target on_new sql >/dev/null && [ ! -e "$work/failed" ]
}

# The first superuser exists already.
dump_roles() {
    on_old pg_dumpall --globals-only --no-password --database="$PGDATABASE" >"$work/roles" || return
    query_old "SELECT format('CREATE ROLE %I;', rolname) FROM pg_roles WHERE oid = 10"
    grep -avxF "$result" "$work/roles"
}

# Prints the number of rows in each table. Extensions fill their own tables, with rows that depend on their version.
count_rows() {
    "$1" sql <<'END'
SELECT format('SELECT %L, count(*) FROM ONLY %I.%I', nspname || '.' || relname, nspname, relname)
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relkind = 'r' AND relpersistence <> 't' AND nspname NOT IN ('pg_catalog', 'information_schema')
    AND pg_class.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
ORDER BY nspname, relname \gexec
END
}

# Converts the database PGDATABASE. The dump replaces a database that `initdb` has created, so it is loaded through another.
convert_database() {
    refuse_if_any "SELECT extname FROM pg_extension WHERE extname = 'timescaledb'" \
        "database $PGDATABASE has an extension with its own upgrade procedure"
    if [ "$PGDATABASE" = template1 ]; then other=postgres; else other=template1; fi

    set -- pg_dump --create --clean --if-exists --no-password --lock-wait-timeout=60s
    [ "$scope" = data ] || set -- "$@" --schema-only
    load "$other" on_old "$@" || fail_with_errors "database $PGDATABASE cannot be converted"
    [ "$scope" = data ] || return 0

    count_rows on_old >"$work/old-counts" &
    counting=$!
    { on_new sql -c ANALYZE && count_rows on_new >"$work/new-counts" && wait "$counting"; } ||
        fail_with_errors "database $PGDATABASE cannot be verified"
    different=$(sort "$work/old-counts" "$work/new-counts" | uniq -u | head -n 2)
    [ -z "$different" ] || fail "the copy of database $PGDATABASE has another number of rows: $different"
}

convert_databases() {
    first_database=$PGDATABASE
    query_old "SELECT oid FROM pg_database WHERE datname <> 'template0' ORDER BY oid"
    for oid in $result; do
        query_old "SELECT datname FROM pg_database WHERE oid = $oid"
        PGDATABASE=$result
        convert_database
        PGDATABASE=$first_database
    done
}

print_result() {
    query_old "SELECT sum(pg_database_size(oid)) FROM pg_database"
    printf '%s\n' "$result"
    query_old "SELECT string_agg(slot_name::text, ', ') FROM pg_replication_slots WHERE NOT temporary"
    [ -z "$result" ] || printf '%s\n' "these replication slots must be created again after the upgrade: $result"
}

find_credentials
check_old_server
create_cluster

# The node writes the volume to disk afterwards, and discards it after a crash.
echo 'local all all trust' >"$work/hba"
start_server "$@" -c hba_file="$work/hba" -c fsync=off -c full_page_writes=off -c wal_level=minimal -c max_wal_senders=0
load template1 dump_roles || fail_with_errors 'the roles cannot be converted'
convert_databases
stop_server

# The new server must also accept the settings that were overridden above, such as the rules in pg_hba.conf.
if [ "$scope" = schema ]; then
    start_server "$@"
    stop_server
fi
print_result
