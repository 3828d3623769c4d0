#!/bin/bash
# Usage: image.sh MAJOR DIRECTORY
# Builds orca-test/postgres-conda:MAJOR from conda-forge's PostgreSQL and a static busybox, with the data directory, the
# volume and the stop signal of the official image of that release. The download is kept in DIRECTORY.
set -euo pipefail

major=$1
prefix=$(realpath -m "$2")/postgres-$major
context=$(mktemp -d)
files=$context/files
trap 'rm -rf "$context"' EXIT

if [ ! -x "$prefix/bin/postgres" ]; then
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$prefix" \
        --relocate-prefix /usr/local "postgresql=$major"
fi

mkdir -p "$files"/{bin,etc,docker-entrypoint-initdb.d,usr/local/{bin,lib,share}}
install -d -m 1777 "$files"/{tmp,var/lib/postgresql}
install -d -m 3777 "$files/var/run/postgresql"
cp "$(command -v busybox)" "$files/bin"
busybox --list | grep -vx busybox | xargs -I{} ln -s busybox "$files/bin/{}"
printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/var/lib/postgresql:/bin/sh\n' >"$files/etc/passwd"
printf 'root:x:0:\npostgres:x:999:\n' >"$files/etc/group"

programs=("$prefix"/bin/{postgres,initdb,psql,vacuumdb,pgbench,pg_{ctl,isready,dump,dumpall,restore,basebackup,controldata}})
programs+=("$prefix"/lib/{plpgsql,dict_snowball,libpqwalreceiver}.so)
libraries=$(ldd "${programs[@]}" | grep -oP '/\S+(?= \(0x)' | xargs realpath --no-symlinks | sort -u)
for file in "${programs[@]}" $libraries; do
    install -D "$file" "$files${file/#$prefix//usr/local}"
done
cp -r "$prefix"/share/{*.sample,*.sql,*.bki,*.txt,extension,timezonesets,tsearch_data,zoneinfo} "$files/usr/local/share"
printf "listen_addresses = '*'\nunix_socket_directories = '/var/run/postgresql, /tmp'\n" \
    >>"$files/usr/local/share/postgresql.conf.sample"
install "$(dirname "$0")/entrypoint.sh" "$files/usr/local/bin/docker-entrypoint.sh"

volume=/var/lib/postgresql/data
data=$volume
if [ "$major" -ge 18 ]; then
    volume=/var/lib/postgresql
    data=$volume/$major/docker
fi

cat >"$context/Dockerfile" <<END
FROM scratch
COPY files /
ENV PATH=/usr/local/bin:/bin PG_MAJOR=$major PGDATA=$data
VOLUME $volume
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["postgres"]
STOPSIGNAL SIGINT
EXPOSE 5432
END
docker build --quiet --tag "orca-test/postgres-conda:$major" "$context"
