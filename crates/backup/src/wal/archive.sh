#!/bin/sh
# PostgreSQL's archive_command: copies the file $1, whose name is $2, to the spool from which Orca uploads it.
# It runs in the data directory. The server keeps its WAL for as long as this command fails, which would fill its disk.
# So a segment for which the spool has no room is discarded, and the loss is recorded in the marker.

directory=${0%/*}
spool=$directory/spool
marker=.orca-wal
umask 077

# A recovery needs neither backup histories nor partial segments.
case $2 in *.backup | *.partial) exit 0 ;; esac
# Without its settings, Orca has been removed from the node.
read -r source limit_kib <"$directory/settings" || exit 0

# Replaces the marker durably. $1 is the last discarded segment, if there is one.
write_marker() {
    echo "$source $token $1" >"$marker.new" && sync "$marker.new" && mv -f "$marker.new" "$marker" && sync .
}

# The spool also takes at most half of the space that would be free without it.
has_room() {
    used_kib=$(du -sk "$spool" 2>/dev/null)
    used_kib=${used_kib%%[!0-9]*}
    free_kib=$(df -Pk "$spool" | { read -r _ && read -r _ _ _ available _ && echo "$available"; })
    [ "${used_kib:-0}" -lt "$limit_kib" ] && [ "${used_kib:-0}" -le "${free_kib:-$limit_kib}" ]
}

# A segment that was closed after a timeout consists mostly of zeros. Under a backlog, gzip would be too slow.
compress() {
    set -- pg_wal/archive_status/*.ready
    if [ $# -le 8 ] && command -v gzip >/dev/null; then gzip -1; else cat; fi
}

# The modification time tells a listing how far the segment reaches.
copy() {
    rm -f "$spool/new" && compress <"$1" >"$spool/new" && touch -r "$1" "$spool/new" && sync "$spool/new" &&
        mv -f "$spool/new" "$spool/$token.$2" && sync "$spool"
}

# No backup has the marker, so a restored or new database gets a new token, and with it a new archive.
marked_source=
[ -f "$marker" ] && read -r marked_source token _ <"$marker"
if [ "$marked_source" != "$source" ]; then
    token=$(cat /proc/sys/kernel/random/uuid) && write_marker "" || exit 1
fi

case $2 in *.history) copy "$1" "$2"; exit ;; esac

if has_room; then
    copy "$1" "$2"
    status=$?
    # After a signal, the server tries again.
    if [ "$status" -eq 0 ] || [ "$status" -gt 128 ]; then exit "$status"; fi
    rm -f "$spool/new"
fi

echo "orca: WAL segment $2 is discarded, because the spool is full or cannot be written" >&2
write_marker "$2"
