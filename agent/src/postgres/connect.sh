#!/bin/sh
# Runs in a PostgreSQL container: replaces itself with a `psql` session of a superuser, which reads standard input.
# Arguments: the path of psql, the port, the socket directory and the loopback address. Either of the last two may be
# empty. The credentials come from the variables of the official and Bitnami images, and never leave the container.

psql=$1
socket_directory=$3
loopback_address=$4
[ -x "$psql" ] || psql=psql

unset PGHOSTADDR PGSERVICE PGTARGETSESSIONATTRS
export PGPORT="$2" PGAPPNAME=orca-backup PGCLIENTENCODING=UTF8 PGCONNECT_TIMEOUT=30
export PGOPTIONS='-c search_path=pg_catalog -c statement_timeout=0 -c client_min_messages=error'

# Prints the first line of the file $1 if it is readable, and otherwise $2.
read_setting() {
    value=$2
    [ -r "$1" ] && IFS= read -r value <"$1"
    printf %s "$value"
}

check_superuser() {
    "$psql" -XAtqw -d "$connection" -c "SELECT 'superuser=' || current_setting('is_superuser')" 2>&1 </dev/null
}

# Starts the session as the role $1 with the password $2, or returns. With empty values, psql uses its defaults.
try_role() {
    for host in "$socket_directory" "$loopback_address"; do
        [ -n "$host" ] || continue
        # A session blocks DROP DATABASE, and one in template1 also blocks CREATE DATABASE.
        for database in postgres "$application_database" template1; do
            export PGUSER="$1" PGPASSWORD="$2" PGHOST="$host" PGDATABASE="$database"
            connection=replication=false
            output=$(check_superuser)
            # A logical replication connection runs SQL too, and does not count towards max_connections.
            case $output in *'too many clients'*)
                first_error=${first_error:-$output}
                connection=replication=database
                output=$(check_superuser)
                ;;
            esac
            # The server may print a warning first.
            case $output in
                *superuser=on) exec "$psql" -XAtqw -v ON_ERROR_STOP=1 -v VERBOSITY=terse -d "$connection" ;;
                *superuser=off) output="the role $1 is not a superuser" ;;
            esac
            first_error=${first_error:-$output}
        done
    done
}

default_user=$PGUSER
default_password=$PGPASSWORD
user=$(read_setting "$POSTGRES_USER_FILE" "${POSTGRES_USER:-postgres}")
password=$(read_setting "${POSTGRES_PASSWORD_FILE:-$POSTGRESQL_PASSWORD_FILE}" "${POSTGRES_PASSWORD:-$POSTGRESQL_PASSWORD}")
admin_password=$(read_setting "$POSTGRESQL_POSTGRES_PASSWORD_FILE" "${POSTGRESQL_POSTGRES_PASSWORD:-$password}")
application_database=$(read_setting "$POSTGRES_DB_FILE" "${POSTGRES_DB:-$user}")
first_error=

try_role "$user" "$password"
try_role postgres "$admin_password"
try_role "$default_user" "$default_password"

printf '%s\n' "${first_error:-the server listens on no socket and no loopback address}" >&2
exit 1
