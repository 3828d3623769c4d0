#!/bin/bash
# Usage: floating_client.sh ADDRESS FILE
# Posts orders to the application, and appends `ID|TIME` to FILE for each that it has acknowledged.
while :; do
    id=${EPOCHREALTIME/./}
    if curl --fail --silent --max-time 1 --request POST --header 'Host: orders.test' "http://$1/orders/$id" >/dev/null; then
        echo "$id|$EPOCHREALTIME" >>"$2"
    fi
    sleep 0.1
done
