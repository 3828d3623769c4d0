#!/bin/bash
# A recovery to the second before a DROP TABLE has every earlier row: in place, again to another time, and into a new volume.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"
export TZ=Asia/Kolkata

start_database '' ''
insert_orders 1 100
first=$(next_second)
# A limit that is higher than in the base backup must not stop the replay.
query 'ALTER SYSTEM SET max_connections = 150'
setup orca restart shop/db
insert_orders 101 200
second=$(next_second)
query 'DROP TABLE orders'

step 'times outside the period change nothing'
for time in '2020-01-01 00:00' '2099-01-01 00:00'; do
    expect 5 'outside the recoverable period' backup restore shop/db --at "$time" -y
done

step 'the second before the DROP TABLE'
expect 0 "$second \+05:30 \(Asia/Kolkata\)" backup restore shop/db --at "$second" -y
expect_orders 200
expect_query "SELECT current_setting('restore_command') || current_setting('recovery_target_time')" ''

step 'an earlier time of the replaced history'
insert_orders 201 201
expect 0 'recovered to' backup restore shop/db --at "$first" -y
expect_orders 100

step 'a later time of the replaced history, into another volume'
expect 0 'shop/copy +recovered to' backup restore shop/db --at "$second" --into copy -y
service_toml copy copy >>"$directory/shop/service.toml"
setup orca deploy -y -f "$directory/shop"
expect_orders 200 copy
expect_orders 100

step 'the new history is recoverable too'
within 120 has_periods 2
insert_orders 101 110
expect 0 'recovered to the end' backup restore shop/db --at latest -y
expect_orders 110
expect 0 'recoverable from .*Asia/Kolkata' backup list
