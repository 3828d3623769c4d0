#!/bin/sh
# The entry point of the RabbitMQ test image. Like that of the official image, it takes over the data directory as root
# and continues as `rabbitmq`. A health check bypasses it, and therefore runs as root with the server's home directory.
set -e

case $(id -u):$1 in
    0:rabbitmq*)
        chown -Rh rabbitmq /var/lib/rabbitmq
        # shellcheck disable=SC2016 # expanded by the new shell
        exec su -p rabbitmq -s /bin/sh -c 'exec "$0" "$@"' -- "$@"
        ;;
    *) exec "$@" ;;
esac
