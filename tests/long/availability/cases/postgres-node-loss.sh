#!/bin/bash
# The loss of the node loses at most 90 s of commits. The node dies just before the server would complete a segment.
# The image is in no registry and on no other node, so the replay gets it from the backup.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

has_written_for() {
    [ $((SECONDS - start)) -ge "$1" ]
}

start_database '' ''
query 'SELECT pg_switch_wal()'
start=$SECONDS
# Each line is the number and the time of an acknowledged commit.
for number in $(seq 1000); do
    echo "INSERT INTO orders VALUES ($number) RETURNING id, extract(epoch FROM at)::bigint; SELECT pg_sleep(0.2) \\g /dev/null"
done >"$directory/statements"
container=$(bed sh 2 docker ps --quiet --filter "ancestor=$image")
bed sh 2 docker exec -i "$container" psql -XAtq -U postgres <"$directory/statements" >"$directory/acknowledged" &
writer=$!
within 130 has_written_for 115

step 'the node is lost'
bed kill 2
wait $writer || true
within 60 orca node rm n2 --force -y
setup bed sh 1 docker rmi --force "$(bed sh 1 docker images --quiet "$image")"
expect 0 'replayed the WAL' backup restore shop/db -y

IFS='|' read -r acknowledged last_time < <(grep -E '^[0-9]+\|[0-9]+$' "$directory/acknowledged" | tail -n 1)
IFS='|' read -r stored stored_time <<<"$(query 'SELECT max(id), extract(epoch FROM max(at))::bigint FROM orders')"
expect_orders "$stored"
echo "lost $((acknowledged - stored)) of $acknowledged commits, which are $((last_time - stored_time)) s"
[ $((last_time - stored_time)) -le 90 ] || fail 'more than 90 s of commits were lost'

step 'the restored database archives again'
within 120 has_periods 2
