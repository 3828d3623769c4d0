#!/bin/bash
# An upgrade from PostgreSQL 15 to 18 keeps the rows of every table, also with pgvector and with extensions that own tables, and
# the properties of the cluster. What it cannot convert is refused while the database serves, and the advised commands work.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

sql() {
    orca exec shop/db -- psql -XAtq -v ON_ERROR_STOP=1 -U postgres "$@" </dev/null
}

# Builds `extended:$1` with the release $2 of pgvector, and with an extension that keeps its data in its own tables. $3 is
# the base image, whose libraries are in $4 and whose extensions are in $5.
build_image() {
    local context=$BED_DIR/shared/extended-$1 prefix=$directory/pgvector-$1
    setup micromamba create --yes --quiet --override-channels --channel conda-forge --no-deps --prefix "$prefix" "pgvector=$2"
    mkdir -p "$context"/files/{lib,share/extension}
    cp "$prefix/lib/vector.so" "$context/files/lib"
    cp "$prefix"/share/extension/vector* "$context/files/share/extension"

    echo "default_version = '1'" >"$context/files/share/extension/mailbox.control"
    cat >"$context/files/share/extension/mailbox--1.sql" <<'END'
CREATE TABLE mailboxes (id serial PRIMARY KEY, name text, upper text GENERATED ALWAYS AS (upper(name)) STORED);
INSERT INTO mailboxes (name) VALUES ('default');
CREATE TABLE mailbox_settings (name text PRIMARY KEY, is_standard boolean);
INSERT INTO mailbox_settings VALUES ('size', true);
SELECT pg_extension_config_dump('mailbox_settings', 'WHERE NOT is_standard');
END
    printf 'FROM %s\nCOPY files/lib %s\nCOPY files/share %s\n' "$3" "$4" "$5" >"$context/Dockerfile"
    docker save "$3" | setup bed sh 1 docker load
    setup bed sh 1 docker build --quiet --tag "extended:$1" "/srv/shared/extended-$1"
}

# Prints a checksum of every table and materialized view, and the properties that an upgrade must keep.
describe() {
    local table
    for table in $(sql -c "SELECT oid::regclass FROM pg_class WHERE relkind IN ('r', 'm') AND oid >= 16384 ORDER BY relname"); do
        sql -c "SELECT '$table', count(*), md5(string_agg(t::text, '' ORDER BY t::text COLLATE \"C\")) FROM $table AS t"
    done
    sql -c 'SHOW data_checksums' -c 'SHOW wal_segment_size' -c 'SHOW TimeZone' -c 'SHOW search_path' \
        -c "SELECT datlocprovider FROM pg_database WHERE datname = 'template0'" -c 'TABLE mailboxes_id_seq' \
        -c 'SELECT evtname, evtenabled FROM pg_event_trigger' -c 'SELECT lo_get(4242)' \
        -c "SELECT indexdef FROM pg_indexes WHERE tablename LIKE 'mailbox%' ORDER BY 1" \
        -c "SELECT conname FROM pg_constraint WHERE conrelid = 'mailboxes'::regclass AND contype <> 'n' ORDER BY 1" \
        -c "SELECT tgname, tgenabled FROM pg_trigger WHERE NOT tgisinternal ORDER BY 1" -c 'TABLE pg_policies' \
        -c "SELECT relowner::regrole, relrowsecurity FROM pg_class WHERE relname = 'mailboxes'" \
        -c "SELECT column_default, is_nullable FROM information_schema.columns WHERE table_name = 'mailboxes' ORDER BY 1, 2" \
        -c "SELECT id FROM documents ORDER BY embedding <-> '[7,7,7]' LIMIT 1" | sed 's/^\([0-9]*\)|[0-9]*|t$/\1/'
}

# Runs the statement that the last output advises, which starts with $1.
follow_advice() {
    sql -c "$(grep -o "\`$1[^\`]*" "$directory/output" | head -n 1 | cut -c 2-)"
}

has_collation_finding() {
    { orca status --json || true; } | grep -q collation-mismatch
}

lacks_collation_finding() {
    ! has_collation_finding
}

setup bed up --servers 1 --agents 0
# conda-forge builds PostgreSQL 15 without ICU.
build_image 15 0.5.1 orca-test/postgres:15 /usr/lib/postgresql/15/lib /usr/share/postgresql/15
build_image 18 0.8.1=ha802094_1 orca-test/postgres-conda:18 /usr/local/lib /usr/local/share
mkdir "$directory/shop"
cd "$directory/shop"
printf '[backup]\nrepository = "%s"\nimages = false\n' "$repository" >cluster.toml
options='--data-checksums --wal-segsize=32 --encoding=UTF8 --locale-provider=icu --icu-locale=de'
image=extended:15 service_toml db data >service.toml
echo "env = { POSTGRES_PASSWORD = \"test\", POSTGRES_INITDB_ARGS = \"$options\" }" >>service.toml
echo 'stop_signal = "SIGINT"' >>service.toml
setup orca deploy -y

setup sql -c "CREATE EXTENSION vector; CREATE EXTENSION mailbox;
    CREATE TABLE documents AS SELECT id, ARRAY[id, id, id]::vector(3) AS embedding FROM generate_series(1, 2000) AS id;
    CREATE INDEX ON documents USING hnsw (embedding vector_l2_ops);
    INSERT INTO mailboxes (name) VALUES (E'tab\\t'), ('orders'); INSERT INTO mailbox_settings VALUES ('own', false), ('odd', true);
    CREATE TABLE letters (mailbox int REFERENCES mailboxes); INSERT INTO letters VALUES (3);
    CREATE UNIQUE INDEX ON mailboxes (name); CREATE TABLE aliases (name text REFERENCES mailboxes (name));
    CREATE TABLE names AS SELECT name FROM mailboxes; ALTER TABLE names ADD PRIMARY KEY (name);
    CREATE TRIGGER skip BEFORE UPDATE ON mailboxes FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
    CREATE ROLE clerk; CREATE POLICY own ON mailboxes TO clerk USING (name <> 'default');
    ALTER TABLE mailboxes ADD CHECK (id > 0), ADD FOREIGN KEY (name) REFERENCES names, ALTER name SET DEFAULT 'new',
        ALTER name SET NOT NULL, ENABLE ALWAYS TRIGGER skip, ENABLE ROW LEVEL SECURITY, OWNER TO clerk;
    CREATE TABLE queue AS SELECT generate_series(1, 500) AS id; ALTER EXTENSION mailbox ADD TABLE queue;
    CREATE FUNCTION queue_length() RETURNS bigint LANGUAGE plpgsql STABLE AS 'BEGIN RETURN (SELECT count(*) FROM letters); END';
    CREATE MATERIALIZED VIEW lengths AS SELECT queue_length() FROM letters;
    SELECT lo_from_bytea(4242, 'content');
    CREATE TABLE statements (tag text);
    CREATE FUNCTION record() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.statements VALUES (tg_tag); END';
    CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION record(); ALTER EVENT TRIGGER audit ENABLE ALWAYS;
    ALTER ROLE ALL SET timezone = 'UTC-2'; ALTER ROLE ALL SET search_path = public, \"Other Schema\""

step 'a collation version that differs is a finding, whose commands repair it'
setup sql -c "UPDATE pg_database SET datcollversion = '1.0' WHERE datname IN ('postgres', 'template1')"
# A new replica is examined at once. The pause before the next examination depends on the speed of the machine.
setup orca restart shop/db
within 120 has_collation_finding
orca status --json >"$directory/status" || true
setup sh -c "$(jq -r '.. | objects | select(.code? == "collation-mismatch") | .fix | sub("^[^:]*: "; "")' "$directory/status")"
stale=$(sql -c 'SELECT datname FROM pg_database WHERE datcollversion <> pg_database_collation_actual_version(oid)')
[ -z "$stale" ] || fail "the commands have not repaired $stale"
setup orca restart shop/db
within 120 lacks_collation_finding
started=$(sql -c 'SELECT pg_postmaster_start_time()')

step 'a table that the extension does not create, and a function that needs the search path'
sed -i 's|extended:15|extended:18|; s|/var/lib/postgresql/data|/var/lib/postgresql|' service.toml
expect 1 'public.queue in database postgres belongs to the extension mailbox' deploy -y --upgrade-postgres
follow_advice 'ALTER EXTENSION'
expect 1 'queue_length\(\) relies on the search path, which is empty during .REFRESH MATERIALIZED VIEW public.lengths' \
    deploy -y --upgrade-postgres
follow_advice 'ALTER FUNCTION'
[ "$(sql -c 'SELECT pg_postmaster_start_time()')" = "$started" ] || fail 'the database was restarted'

step 'the upgrade keeps everything'
expect 0 shop/data backup create shop/db
backup=$(awk '/✔ shop\/data/ { print $3 }' "$directory/output")
describe >"$directory/before"
expect 0 '^Done' deploy -y --upgrade-postgres
[[ $(sql -c 'SHOW server_version') = 18* ]] || fail 'the old version still runs'
describe | diff "$directory/before" - || fail 'the data differs'
cat "$directory/before"

step 'the earlier backup is refused before anything stops, and the advised way restores it'
started=$(sql -c 'SELECT pg_postmaster_start_time()')
expect 1 "backup $backup needs PostgreSQL 15" backup restore -y shop/db --snapshot "$backup"
[ "$(sql -c 'SELECT pg_postmaster_start_time()')" = "$started" ] || fail 'the database was restarted'
expect 0 '' backup restore -y --volume shop/data --snapshot "$backup" --into earlier
sed -i 's|extended:18|extended:15|; s|/var/lib/postgresql"|/var/lib/postgresql/data"|; s|name = "data"|name = "earlier"|' service.toml
expect 0 '^Done' deploy -y --allow-empty-volumes
describe | diff "$directory/before" - || fail 'the restored data differs'
