#!/bin/sh
# Usage: writer.sh HOST FILE [CONNECTION_OPTIONS]
# Commits ten orders a second on one connection, and appends `ID|TIME` to FILE for each that the server has acknowledged.
# An open connection has no timeout, so the writer hangs unless Orca resets it. The IDs are random, because a sequence would
# repeat the numbers of lost rows.
export PGCONNECT_TIMEOUT=3 PGPASSWORD=test

while :; do
    psql -XAtq --host="$1" --username=postgres --dbname="dbname=postgres $3" >>"$2" 2>>"$2.errors" <<'END'
INSERT INTO orders (id) VALUES ((random() * 9e18)::bigint) RETURNING id, extract(epoch FROM clock_timestamp()) \watch 0.1
END
    sleep "${RECONNECT_SECS:-0.3}"
done
