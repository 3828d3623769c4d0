#!/bin/sh
# The entry point of the PostgreSQL test images. It has the documented behaviour of the official image:
#
# - Options alone are options of `postgres`. Any other program runs unchanged.
# - As root, it prepares the directories and continues as `postgres`.
# - A variable with the suffix `_FILE` names a file that has the value.
# - An empty data directory gets a new database. A temporary server, which has the options of the final one but listens
#   only on a socket, then creates POSTGRES_DB and runs the files in /docker-entrypoint-initdb.d.
# - From version 18, it creates no database beside data of an older image, or while /var/lib/postgresql/data is a mount.
#
# Unlike that image, it does not sync a new database, and does not support compressed scripts.
set -e

read_variable_files() {
    for name in POSTGRES_PASSWORD POSTGRES_USER POSTGRES_DB POSTGRES_INITDB_ARGS; do
        eval "file=\$${name}_FILE"
        if [ -n "$file" ]; then
            value=$(cat "$file")
            export "$name=$value"
            unset "${name}_FILE"
        fi
    done
}

prepare_directories() {
    for directory in "$PGDATA" ${POSTGRES_INITDB_WALDIR:+"$POSTGRES_INITDB_WALDIR"}; do
        mkdir -p "$directory"
        chmod 700 "$directory" || true
        if [ "$(id -u)" = 0 ]; then
            chown -Rh postgres "$directory"
        fi
    done
}

refuse_old_layout() {
    home=/var/lib/postgresql
    [ "$PGDATA" = "$home/$PG_MAJOR/docker" ] || return 0

    for directory in "$home" "$home/data" "$home"/*/docker; do
        if [ -s "$directory/PG_VERSION" ]; then
            echo "Error: $directory has data of an older image, which needs an upgrade." >&2
            exit 1
        fi
    done
    if cut -d ' ' -f 5 /proc/self/mountinfo | grep -qx "$home/data"; then
        echo "Error: $home/data is an unused mount; from version 18, mount the volume at $home." >&2
        exit 1
    fi
}

create_cluster() {
    if [ -z "$POSTGRES_PASSWORD" ] && [ "$POSTGRES_HOST_AUTH_METHOD" != trust ]; then
        echo 'Error: Database is uninitialized and superuser password is not specified.' >&2
        exit 1
    fi

    printf '%s\n' "$POSTGRES_PASSWORD" >/tmp/password
    # shellcheck disable=SC2086 # a list of options
    initdb --no-sync --username="$superuser" ${POSTGRES_PASSWORD:+--pwfile=/tmp/password} $POSTGRES_INITDB_ARGS \
        ${POSTGRES_INITDB_WALDIR:+"--waldir=$POSTGRES_INITDB_WALDIR"}
    rm /tmp/password
    echo "host all all all ${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}" >>"$PGDATA/pg_hba.conf"
}

run_sql() {
    PGHOST='' PGPASSWORD=$POSTGRES_PASSWORD psql -Xw -v ON_ERROR_STOP=1 --username="$superuser" "$@"
}

# The arguments are the command of the final server.
fill_cluster() {
    "$@" -c listen_addresses= &
    server=$!
    until grep -qs '^ready' "$PGDATA/postmaster.pid"; do
        kill -0 "$server"
        sleep 0.05
    done

    if [ "$database" != postgres ]; then
        echo 'CREATE DATABASE :"name"' | run_sql --dbname=postgres --set=name="$database"
    fi
    for file in /docker-entrypoint-initdb.d/*; do
        case $file in
            *.sql) run_sql --dbname="$database" --file="$file" ;;
            *.sh) sh -e "$file" ;;
        esac
    done

    pg_ctl stop --mode=fast --no-wait
    wait "$server"
}

case $1 in -*) set -- postgres "$@" ;; esac
case $1:$2 in
    postgres:--help | postgres:--version | postgres:-V) exec "$@" ;;
    postgres:*) ;;
    *) exec "$@" ;;
esac

read_variable_files
prepare_directories
if [ "$(id -u)" = 0 ]; then
    # shellcheck disable=SC2016 # expanded by the new shell
    exec su -p postgres -s /bin/sh -c 'exec "$0" "$@"' -- "$0" "$@"
fi

superuser=${POSTGRES_USER:-postgres}
database=${POSTGRES_DB:-$superuser}
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    refuse_old_layout
    create_cluster
    fill_cluster "$@"
fi
exec "$@"
