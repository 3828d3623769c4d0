#!/bin/sh
# Runs in a PostgreSQL image, and prints the `Libraries` of its server.

server=$(command -v postgres)
# The loader of glibc lists the libraries instead of running the program. That of musl has only `ldd`.
linked=$(
    LD_TRACE_LOADED_OBJECTS=1 "$server" --version 2>/dev/null
    ldd "$server" 2>/dev/null
)

# Prints the first match of the group in the pattern $1.
find_linked() {
    printf '%s\n' "$linked" | sed -n "s|.*$1.*|\1|p" | head -n 1
}

glibc=$(find_linked 'libc\.so\.6 => \([^ ]*\)')
if [ -n "$glibc" ]; then
    libc=$(grep -ao 'release version [0-9]*\.[0-9]*' "$glibc" | sed -n '1s/.* \(.*\)/"glibc \1"/p')
else
    libc=$(find_linked 'ld-\(musl\)' | sed 's/.*/"&"/')
fi
icu=$(find_linked 'libicuuc\.so\.\([0-9]*\)' | sed 's/.*/"ICU &"/')

printf '{"libc": %s, "icu": %s}\n' "${libc:-null}" "${icu:-null}"
