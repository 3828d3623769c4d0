#!/bin/sh
# The entry point of the images that stand in for the official ones in `cargo xtask long templates`. It implements the
# documented variables that the templates use, for Debian's packages.
set -e

start_postgres() {
    as_postgres="setpriv --reuid=postgres --regid=postgres --init-groups"
    install -d -o postgres -m 700 "$PGDATA"
    install -d -o postgres /run/postgresql
    if [ ! -s "$PGDATA/PG_VERSION" ]; then
        echo "$POSTGRES_PASSWORD" >/tmp/password
        $as_postgres initdb --no-sync --encoding=UTF8 --pwfile=/tmp/password --auth-local=trust --auth-host=scram-sha-256
        rm /tmp/password
        echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
        echo "CREATE DATABASE $POSTGRES_DB" | $as_postgres postgres --single postgres
    fi
    # shellcheck disable=SC2086 # a command with its options
    exec $as_postgres "$@" -c listen_addresses=0.0.0.0
}

start_mariadb() {
    install -d -o mysql /run/mysqld /var/lib/mysql
    if [ ! -d /var/lib/mysql/mysql ]; then
        mariadb-install-db --user=mysql --datadir=/var/lib/mysql --skip-test-db --skip-name-resolve
        database=${MARIADB_DATABASE:-$MYSQL_DATABASE}
        user=${MARIADB_USER:-$MYSQL_USER}
        cat >/tmp/init.sql <<END
ALTER USER root@localhost IDENTIFIED BY '${MARIADB_ROOT_PASSWORD:-$MYSQL_ROOT_PASSWORD}';
CREATE DATABASE $database;
CREATE USER '$user'@'%' IDENTIFIED BY '${MARIADB_PASSWORD:-$MYSQL_PASSWORD}';
GRANT ALL ON $database.* TO '$user'@'%';
END
        set -- "$@" --init-file=/tmp/init.sql
    fi
    exec "$@" --user=mysql --datadir=/var/lib/mysql --bind-address=0.0.0.0 --skip-name-resolve
}

start_redis() {
    chown -R redis /data
    exec setpriv --reuid=redis --regid=redis --init-groups "$@"
}

start_wordpress() {
    if [ ! -s /var/www/html/wp-config.php ]; then
        # Debian's package links to files of other packages, and has its own configuration scheme.
        tar -c --dereference --exclude=./wp-config.php -C /usr/share/wordpress . | tar -x -C /var/www/html
        cat >/var/www/html/wp-config.php <<'END'
<?php
foreach (['DB_HOST', 'DB_NAME', 'DB_USER', 'DB_PASSWORD'] as $name) {
    define($name, getenv("WORDPRESS_$name"));
}
define('DB_CHARSET', 'utf8mb4');
define('DISABLE_WP_CRON', true);
define('WP_HTTP_BLOCK_EXTERNAL', true);
$table_prefix = 'wp_';
defined('ABSPATH') || define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
END
        chown -R www-data /var/www/html
    fi
    # shellcheck source=/dev/null
    . /etc/apache2/envvars
    mkdir -p "$APACHE_RUN_DIR" /run/lock/apache2
    exec "$@"
}

case $1 in
    postgres) start_postgres "$@" ;;
    mariadbd) start_mariadb "$@" ;;
    redis-server) start_redis "$@" ;;
    apache2) start_wordpress "$@" ;;
    *) exec "$@" ;;
esac
