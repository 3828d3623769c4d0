#!/bin/sh
# Runs in a temporary container of the new PostgreSQL image, as the owner of the old data. It creates a database in the new
# volume, and loads a dump of the old server into it. The container shares the network of that server.
#
# Arguments:
#   1. `test` while the old server has clients, or `final`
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
tab=$(printf '\t')
unset PGHOSTADDR PGSERVICE PGTARGETSESSIONATTRS PGCLIENTENCODING
# A role or a database can have other defaults.
PGOPTIONS='-c statement_timeout=0 -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off'
# No trigger may add rows while the data is read or loaded.
export PGOPTIONS="$PGOPTIONS -c client_min_messages=error -c session_replication_role=replica"
# With these, both servers print a value in the same form, which loses nothing.
output_settings="SET search_path = pg_catalog; SET DateStyle = ISO; SET IntervalStyle = postgres; SET TimeZone = 'GMT';
    SET extra_float_digits = 3"
export PGAPPNAME=orca-upgrade PGCONNECT_TIMEOUT=30

fail() {
    printf '%s\n' "$1"
    exit 1
}

# Fails with the text $1, the first errors of the programs, and the optional text $2. Their output can also have warnings.
fail_with_errors() {
    fail "$1: $(grep -aiE -m 2 'error|fatal' "$errors" || tail -n 3 "$errors")${2:+; $2}"
}

# Each of these runs a client program. Its database is PGDATABASE, because an argument would be read as a connection string.
on_old() {
    PGHOST=127.0.0.1 PGPORT=$port PGUSER=$old_user PGPASSWORD=$old_password "$@" 2>>"$errors"
}

on_new() {
    PGHOST=$work PGPORT=$port PGUSER=$superuser PGOPTIONS="$PGOPTIONS -c log_error_verbosity=verbose" "$@" 2>>"$errors"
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
    while [ "$scope" = final ] && ! pg_isready --quiet --host=127.0.0.1 --port="$port" --username=postgres; do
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

# Prints the options of `initdb` that reproduce the old cluster, one per line. Older versions lack some of the columns.
cluster_options() {
    on_old sql -v new_version="${PG_MAJOR%%[!0-9]*}" <<'END'
SELECT option FROM pg_database, to_json(pg_database) AS columns, unnest(ARRAY[
    '--encoding=' || pg_encoding_to_char(encoding),
    '--lc-collate=' || datcollate,
    '--lc-ctype=' || datctype,
    '--locale-provider=' || CASE columns ->> 'datlocprovider' WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' END,
    CASE columns ->> 'datlocprovider' WHEN 'i' THEN '--icu-locale=' WHEN 'b' THEN '--builtin-locale=' END
        || coalesce(columns ->> 'datlocale', columns ->> 'daticulocale'),
    '--icu-rules=' || translate(columns ->> 'daticurules', E'\n', ' '),
    '--wal-segsize=' || nullif(pg_size_bytes(current_setting('wal_segment_size')) >> 20, 16),
    CASE WHEN current_setting('data_checksums') = 'on' THEN '--data-checksums'
        WHEN :new_version >= 18 THEN '--no-data-checksums' END
]) AS option
WHERE datname = 'template0' AND option IS NOT NULL;
END
}

create_cluster() {
    query_old 'SELECT rolname FROM pg_roles WHERE oid = 10'
    superuser=$result
    cluster_options >"$work/options" || fail_with_errors 'the old server cannot be queried'
    set -- --no-sync --auth=reject --username="$superuser"
    while IFS= read -r option; do
        set -- "$@" "$option"
    done <"$work/options"

    copy_other_files
    # `initdb` would make the parents private, and an image with another user ID changes only the owner of PGDATA.
    mkdir -p "$(dirname "$PGDATA")" 2>>"$errors" || fail_with_errors 'cannot create the new data directory'
    initdb "$@" >/dev/null 2>>"$errors" || fail_with_errors 'cannot create the new database'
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

# `pg_dumpall` omits the settings of ALTER ROLE ALL. FROM CURRENT keeps the quoting of a list such as `search_path`.
dump_common_settings() {
    on_old sql <<'END'
SELECT format('BEGIN; SELECT set_config(%L, %L, true); ALTER ROLE ALL SET %1$I FROM CURRENT; COMMIT;',
    split_part(setting, '=', 1), substr(setting, strpos(setting, '=') + 1))
FROM pg_db_role_setting, unnest(setconfig) AS setting WHERE setdatabase = 0 AND setrole = 0;
END
}

# Fails after a load. A dump sets an empty search path, in which a function may not find the objects that it names.
fail_to_load() {
    error=$(grep -aE -A 12 -m 1 '^ERROR:  (42P01|42883|42704):' "$work/log")
    routine=$(printf '%s\n' "$error" |
        sed -n -e 's/.*PL\/pgSQL function \(.*)\) line .*/\1/p' -e 's/.*SQL function "\([^"]*\)".*/\1/p' | head -n 1)
    [ -n "$routine" ] || fail_with_errors "database $PGDATABASE cannot be converted"

    statement=$(printf '%s\n' "$error" | sed -n 's/^STATEMENT:  \([A-Z ]*[^ ;]*\).*/\1/p' | head -n 1)
    cause="the function $routine relies on the search path, which is empty during \`$statement\`"
    fix="run \`ALTER FUNCTION $routine SET search_path = public\` with the schemas that it needs"
    fail_with_errors "database $PGDATABASE cannot be converted" "$cause; $fix"
}

# Sets `snapshot` to the ID of a snapshot of the old database, in which several sessions read the same rows. It lasts
# until the file descriptor 9 is closed.
export_snapshot() {
    rm -f "$work/session" "$work/snapshot"
    mkfifo "$work/session" || fail 'cannot create a named pipe'
    on_old sql >"$work/snapshot" <"$work/session" &
    session=$!
    exec 9>"$work/session"
    cat >&9 <<'END'
SELECT format('SET %I = 0', name) FROM pg_settings WHERE name = 'transaction_timeout' \gexec
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT pg_export_snapshot();
END

    until [ -s "$work/snapshot" ]; do
        kill -0 "$session" 2>/dev/null || fail_with_errors "database $PGDATABASE cannot be read"
        sleep 0.02
    done
    snapshot=$(cat "$work/snapshot")
}

# Each of these runs its standard input, on the old database in the snapshot or on the new one. Further arguments are for psql.
read_old() {
    on_old sql -c "$output_settings" -c 'BEGIN ISOLATION LEVEL REPEATABLE READ' -c "SET TRANSACTION SNAPSHOT '$snapshot'" "$@" -f -
}

read_new() {
    on_new sql -c "$output_settings" "$@" -f -
}

dump() {
    on_old pg_dump --no-password --lock-wait-timeout=60s --snapshot="$snapshot" "$@"
}

# Prints the version of each extension as JSON, with the function $1.
list_extensions() {
    echo "SELECT coalesce(json_object_agg(extname, extversion), '{}') FROM pg_extension" | "$1"
}

# Prints the relations that belong to extensions, with tabs between the fields.
list_extension_relations() {
    read_old -F "$tab" -v extensions="$extensions" <<'END'
SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE' WHEN 'v' THEN 'VIEW' WHEN 'm' THEN 'MATERIALIZED VIEW' ELSE 'TABLE' END,
    relkind = 'r', quote_ident(extname), :'extensions'::json ->> extname = extversion,
    coalesce(relation.oid = ANY (extconfig), false), format('%s.%I', relnamespace::regnamespace, relname),
    (SELECT coalesce('(' || string_agg(quote_ident(attname), ', ' ORDER BY attnum) || ')', ' ') FROM pg_attribute
        WHERE attrelid = relation.oid AND attnum > 0 AND NOT attisdropped
            AND coalesce(to_json(pg_attribute) ->> 'attgenerated', '') = '')
FROM pg_class AS relation
JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = relation.oid AND deptype = 'e'
JOIN pg_extension ON pg_extension.oid = refobjid
WHERE relkind IN ('r', 'p', 'S', 'v', 'm') ORDER BY relation.oid;
END
}

# Prints whether the table `relation` has a row, with the function $1.
has_rows() {
    printf 'SELECT EXISTS (SELECT FROM ONLY %s)\n' "$relation" | "$1"
}

# Prints a script that replaces the rows of the table `relation`.
dump_rows() {
    printf '%s;\nDELETE FROM ONLY %s;\nCOPY %s %s FROM STDIN;\n' "$output_settings" "$relation" "$relation" "$columns"
    printf 'COPY %s %s TO STDOUT\n' "$relation" "$columns" | read_old
}

# A dump has only the rows that an extension declares as its configuration, and expects the extension to create the
# relation. Another version of an extension may fill its tables with other rows, which must then stay.
convert_extension_relation() {
    subject="$relation in database $PGDATABASE belongs to the extension $extension"
    exists=$(echo "SELECT to_regclass(:'name') IS NOT NULL" | read_new -v name="$relation") || return
    if [ "$exists" = f ]; then
        [ "$is_same_version" = t ] || { [ "$is_table" = t ] && [ "$(has_rows read_old)" != f ]; } || return 0
        fail "$subject, which does not create it; run \`ALTER EXTENSION $extension DROP $kind $relation\`, so that a dump includes it"
    fi

    [ "$is_table" = t ] || return 0
    if [ "$is_same_version" = t ] || { [ "$is_configuration" = f ] && [ "$(has_rows read_new)" = f ]; }; then
        load "$PGDATABASE" dump_rows
    elif [ "$is_configuration" = f ]; then
        printf 'COPY %s %s TO STDOUT\n' "$relation" "$columns" >"$work/copy"
        { read_old <"$work/copy" >"$work/old-rows" && read_new <"$work/copy" >"$work/new-rows"; } || return
        ! grep -aqvxFf "$work/new-rows" "$work/old-rows" ||
            fail "$subject, whose new version has other rows in it; update the extension first, or save and delete the rows"
    fi
}

# Prints a script that advances the sequences of extensions and of their tables.
dump_extension_sequences() {
    read_old <<'END'
WITH member AS (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
SELECT format('SELECT format(%L, %L, last_value) FROM %2$s WHERE is_called',
    'SELECT setval(seqrelid, %2$s) FROM pg_catalog.pg_sequence WHERE seqrelid = to_regclass(%1$L)
        AND coalesce(sign(%2$s - pg_sequence_last_value(seqrelid)) = sign(seqincrement), true);',
    format('%s.%I', relnamespace::regnamespace, relname))
FROM pg_class WHERE relkind = 'S' AND (oid IN (TABLE member) OR oid IN (
    SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refobjid IN (TABLE member))) \gexec
END
}

# Prints the definitions that depend on the relations of extensions as JSON, with the function $1. Each one has the
# statement that creates it, if that is known, and the action to take if another version of the extension lacks it.
list_extension_definitions() {
    "$1" <<'END'
SELECT coalesce(json_agg(json_build_object('extension', extname, 'version', extversion, 'name', coalesce(name, statement),
    'statement', statement, 'is_early', is_early, 'other_version', other_version) ORDER BY name IS NULL), '[]')
FROM pg_class AS relation
JOIN pg_depend AS member ON member.classid = 'pg_class'::regclass AND member.objid = relation.oid AND member.deptype = 'e'
JOIN pg_extension ON pg_extension.oid = member.refobjid,
format('ALTER TABLE %s ', relation.oid::regclass) AS prefix,
LATERAL (
    SELECT DISTINCT object.type || ' ' || object.identity,
        CASE object.type
            WHEN 'index' THEN pg_get_indexdef(objid)
            WHEN 'table constraint' THEN prefix || format('ADD CONSTRAINT %I %s', conname, pg_get_constraintdef(objid))
            WHEN 'trigger' THEN pg_get_triggerdef(objid)
            WHEN 'rule' THEN pg_get_ruledef(objid)
            WHEN 'policy' THEN (
                SELECT format('CREATE POLICY %s AS %s FOR %s TO %s', object.identity,
                        coalesce(to_json(pg_policies) ->> 'permissive', 'PERMISSIVE'), cmd,
                        (SELECT string_agg(quote_ident(role), ', ') FROM unnest(roles) AS role))
                    || coalesce(' USING (' || qual || ')', '') || coalesce(' WITH CHECK (' || with_check || ')', '')
                FROM pg_policies WHERE format('%I on %I.%I', policyname, schemaname, tablename) = object.identity)
        END,
        object.type = 'index' OR contype IN ('p', 'u'), 'refuse'
    FROM pg_depend
    LEFT JOIN pg_constraint ON classid = 'pg_constraint'::regclass AND pg_constraint.oid = objid,
    pg_identify_object(classid, objid, 0) AS object
    WHERE refclassid = 'pg_class'::regclass AND refobjid = relation.oid AND deptype = 'a'
        AND object.type <> 'default value' AND coalesce(contype, ' ') NOT IN ('n', 't')
    UNION ALL
    SELECT NULL, prefix || change, false, 'create' FROM unnest(ARRAY[
        CASE WHEN relkind IN ('r', 'p', 'v', 'm') THEN 'OWNER TO ' || relowner::regrole END,
        CASE WHEN relrowsecurity THEN 'ENABLE ROW LEVEL SECURITY' END,
        CASE WHEN relforcerowsecurity THEN 'FORCE ROW LEVEL SECURITY' END,
        CASE WHEN relreplident = 'f' THEN 'REPLICA IDENTITY FULL' END
    ] || ARRAY(
        SELECT CASE tgenabled WHEN 'D' THEN 'DISABLE' WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' END
            || ' TRIGGER ' || quote_ident(tgname)
        FROM pg_trigger WHERE tgrelid = relation.oid AND NOT tgisinternal
    )) AS change WHERE change IS NOT NULL
    UNION ALL
    SELECT NULL, prefix || format('ALTER %I SET %s', attname, change), false, 'omit'
    FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum,
    unnest(ARRAY['DEFAULT ' || pg_get_expr(adbin, adrelid), CASE WHEN attnotnull THEN 'NOT NULL' END]) AS change
    WHERE attrelid = relation.oid AND relkind IN ('r', 'p') AND attnum > 0 AND change IS NOT NULL
        AND coalesce(to_json(pg_attribute) ->> 'attgenerated', '') = ''
) AS definition (name, statement, is_early, other_version);
END
}

# Prints the expression $1 for each definition that only the old database has, and that satisfies the condition $2.
select_missing_definitions() {
    read_new -v work="$work" -v extensions="$extensions" <<END
\\set old \`cat :'work'/old-definitions\`
\\set new \`cat :'work'/new-definitions\`
SELECT $1
FROM json_to_recordset(:'old') AS (extension text, version text, name text, statement text, is_early bool, other_version text),
LATERAL (SELECT CASE WHEN statement IS NULL THEN 'refuse'
    WHEN :'extensions'::json ->> extension = version THEN 'create' ELSE other_version END) AS decision (action)
WHERE name NOT IN (SELECT value ->> 'name' FROM json_array_elements(:'new')) AND $2;
END
}

# A dump omits what a user has added to a relation of an extension, such as an index. It is created here if it satisfies the
# condition $1. With another version of the extension, it could also be something that the extension has removed.
convert_extension_definitions() {
    list_extension_definitions read_new >"$work/new-definitions" || return
    refused=$(select_missing_definitions "name || ', which the extension ' || extension" "action = 'refuse' AND $1 LIMIT 1") || return
    [ -z "$refused" ] ||
        fail "database $PGDATABASE has the $refused does not create; drop it, and create it again after the upgrade"

    select_missing_definitions "statement || ';'" "action = 'create' AND $1" >"$work/additions" || return
    read_new <"$work/additions" >/dev/null
}

convert_extensions() {
    extensions=$(list_extensions read_new) || return
    list_extension_relations >"$work/relations" || return
    while IFS=$tab read -r kind is_table extension is_same_version is_configuration relation columns; do
        convert_extension_relation </dev/null || return
    done <"$work/relations"
    load "$PGDATABASE" dump_extension_sequences || return
    list_extension_definitions read_old >"$work/old-definitions" && convert_extension_definitions is_early
}

# Prints the number of large objects, and of the rows in each table, with the function $1. Of an extension with another
# version, only the rows that it declares as its configuration are comparable.
count_rows() {
    "$1" -v extensions="$old_extensions" -v new_extensions="$extensions" <<'END'
SELECT 'large objects', count(*) FROM pg_largeobject_metadata;
SELECT format('SELECT %L, count(*) FROM ONLY %I.%I %s', nspname || '.' || relname, nspname, relname,
    CASE WHEN has_other_version THEN extcondition[array_position(extconfig, relation.oid)] END)
FROM pg_class AS relation
JOIN pg_namespace ON pg_namespace.oid = relnamespace
LEFT JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = relation.oid AND deptype = 'e'
LEFT JOIN pg_extension ON pg_extension.oid = refobjid,
LATERAL (SELECT :'extensions'::json ->> extname IS DISTINCT FROM :'new_extensions'::json ->> extname) AS v (has_other_version)
WHERE relkind = 'r' AND relpersistence <> 't' AND relation.oid >= 16384
    AND (NOT has_other_version OR relation.oid = ANY (extconfig)) \gexec
END
}

compare_rows() {
    old_extensions=$(list_extensions read_old) || fail_to_load
    count_rows read_old >"$work/old-counts" &
    counting=$!
    { on_new sql -c ANALYZE && count_rows read_new >"$work/new-counts" && wait "$counting"; } || fail_to_load

    # A table that only one side has is listed once, and matters only if the old one has rows.
    different=$(sort "$work/old-counts" "$work/new-counts" | uniq -u | sed 's/|[0-9]*$//' | uniq -d | head -n 1)
    different=${different:-$(grep -avxFf "$work/new-counts" "$work/old-counts" | sed -n 's/|[1-9][0-9]*$//p' | head -n 1)}
    [ -z "$different" ] || fail "the copy of database $PGDATABASE has another number of rows in $different"
}

# Loads those of the indexes, constraints and triggers whose entries the options of grep select.
load_definitions() {
    pg_restore --list "$work/definitions" >"$work/all-entries" 2>>"$errors" || return
    grep -a "$@" "$work/all-entries" >"$work/entries"
    load "$PGDATABASE" pg_restore --use-list="$work/entries" --file=- "$work/definitions"
}

# Converts the database PGDATABASE. The dump replaces a database that `initdb` has created, so it is loaded through another.
convert_database() {
    refuse_if_any "SELECT extname FROM pg_extension WHERE extname = 'timescaledb'" \
        "database $PGDATABASE has an extension with its own upgrade procedure"
    if [ "$PGDATABASE" = template1 ]; then other=postgres; else other=template1; fi
    export_snapshot

    # Foreign keys and materialized views can need the rows and the indexes of extensions.
    {
        dump --section=post-data --format=custom --file="$work/definitions" &&
            load "$other" dump --create --clean --if-exists --section=pre-data --section=data &&
            convert_extensions &&
            load_definitions -v 'EVENT TRIGGER ' &&
            convert_extension_definitions true
    } || fail_to_load
    compare_rows
    exec 9>&-

    # They come last, because they could record the other statements.
    load_definitions 'EVENT TRIGGER ' || fail_to_load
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
# During a test, the old server keeps its memory.
if [ "$scope" = test ]; then memory=--shared_buffers=128MB; fi
start_server "$@" -c hba_file="$work/hba" -c fsync=off -c full_page_writes=off -c wal_level=minimal -c max_wal_senders=0 \
    -c log_min_messages=warning -c log_min_error_statement=error ${memory:+"$memory"}
load template1 dump_roles || fail_with_errors 'the roles cannot be converted'
convert_databases
load template1 dump_common_settings || fail_with_errors 'the settings of ALTER ROLE ALL cannot be converted'
stop_server

# The new server must also accept the settings that were overridden above, such as the rules in pg_hba.conf.
if [ "$scope" = test ]; then
    start_server "$@"
    stop_server
fi
print_result
