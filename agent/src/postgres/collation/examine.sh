#!/bin/sh
# Runs in the container of a PostgreSQL server. It prints a `Mismatch` for each database whose collations have another
# version than the server's, and has the server write the `Record` of the libraries that the databases use.
#
# Arguments: the text of connect.sh, the text of libraries.sh, the ID of the image, and the name of the record.

connect=$1
libraries=$(sh -c "$2") || exit
image=$3
record=$PGDATA/$4

# Prints the line $1 of the server's lock file.
lock_line() {
    sed -n "$1p" "$PGDATA/postmaster.pid" 2>/dev/null
}

sql() {
    psql -XAtqw -v ON_ERROR_STOP=1 -v VERBOSITY=terse "$@"
}

# The server that initializes a new database has no address.
case $(lock_line 6):$(lock_line 8) in
    ?*:ready*) ;;
    *) exit 75 ;;
esac

# shellcheck disable=SC2016 # expanded by the shell that psql starts
login=$(printf '%s\n' '\! printf "%s\n" "$PGHOST" "$PGUSER" "$PGDATABASE" "$PGPASSWORD" .' |
    sh -c "$connect" connect psql "$(lock_line 4)" "$(lock_line 5)" 127.0.0.1) || exit
{ IFS= read -r PGHOST && IFS= read -r PGUSER && IFS= read -r PGDATABASE && IFS= read -r PGPASSWORD; } <<END
$login
END
PGPORT=$(lock_line 4)
unset PGHOSTADDR PGSERVICE PGTARGETSESSIONATTRS
export PGHOST PGPORT PGUSER PGDATABASE PGPASSWORD PGAPPNAME=orca-collations PGCLIENTENCODING=UTF8 PGCONNECT_TIMEOUT=10
export PGOPTIONS='-c search_path=pg_catalog -c statement_timeout=10s -c client_min_messages=error'

# Prints a line with the provider of each collation that depends on a library, and then the mismatch of the database. A
# connection to a template would delay CREATE DATABASE, so only the default collation of a template is examined.
examine_database() {
    sql -v oid="$1" <<'END'
SELECT current_setting('server_version_num')::int >= 150000 AS has_database_version \gset
\set default_differs false
\if :has_database_version
    SELECT coalesce(datcollversion <> coalesce(pg_database_collation_actual_version(oid), ''), false) AS default_differs
    FROM pg_database WHERE oid = :oid \gset
\endif
WITH examined AS (
    SELECT datname, datcollate, coalesce(to_json(d) ->> 'datlocprovider', 'c') AS provider FROM pg_database AS d WHERE oid = :oid
), used AS (
    SELECT oid, collname, collnamespace, collprovider::text AS provider, collcollate, collversion FROM pg_collation
    WHERE current_database() = (SELECT datname FROM examined) AND oid IN (
        SELECT attcollation FROM pg_attribute WHERE attrelid >= 16384
        UNION SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass AND objid >= 16384)
), refresh (statement) AS (
    SELECT format('ALTER COLLATION %s.%I REFRESH VERSION', collnamespace::regnamespace, collname) FROM used
    WHERE CASE WHEN collversion IS NOT NULL THEN collversion IS DISTINCT FROM pg_collation_actual_version(oid) END
    UNION SELECT format('ALTER DATABASE %I REFRESH COLLATION VERSION', datname) FROM examined WHERE :'default_differs'
)
SELECT provider FROM (SELECT provider, datcollate::text FROM examined UNION SELECT provider, collcollate::text FROM used) AS c
WHERE provider = 'i' OR provider = 'c' AND datcollate !~* '^(C|POSIX|C\..*)$'
UNION ALL
SELECT json_build_object('database', datname, 'user', session_user,
    'repair', format('REINDEX DATABASE %I', datname) || ARRAY(SELECT statement FROM refresh ORDER BY 1 LIMIT 10))::text
FROM examined WHERE EXISTS (SELECT FROM refresh);
END
}

databases=$(sql -F ' ' -c 'SELECT oid, datistemplate, datname FROM pg_database WHERE datallowconn ORDER BY oid') || exit
findings=$(printf '%s\n' "$databases" | while read -r oid is_template name; do
    [ "$is_template" = f ] || name=$PGDATABASE
    # A database may have been dropped since it was listed.
    PGDATABASE=$name examine_database "$oid" 2>/dev/null
done)
printf '%s\n' "$findings" | grep '^{'

# An unchanged record is not written again, so that a backup or a copy of the volume rarely reads a partial one.
sql -v libraries="$libraries" -v image="$image" -v record="$record" -v providers="$(printf '%s\n' "$findings" | grep -x '[ci]')" <<'END'
SELECT json_build_object('image', :'image',
    'libc', CASE WHEN :'providers' LIKE '%c%' THEN :'libraries'::json -> 'libc' END,
    'icu', CASE WHEN :'providers' LIKE '%i%' THEN :'libraries'::json -> 'icu' END) AS content \gset
SELECT format('COPY (SELECT %L) TO %L', :'content', :'record')
WHERE pg_read_file(:'record', 0, 1024, true) IS DISTINCT FROM :'content' || E'\n' \gexec
END
