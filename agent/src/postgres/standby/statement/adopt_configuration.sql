-- Needs the variable `files`. A symbolic link leads to a file that the service's specification provides, and is kept.
SELECT current_setting('data_directory') AS directory \gset
\setenv ORCA_DIRECTORY :directory
SELECT :'files' \g |{ read -r files; cd "$ORCA_DIRECTORY" || exit; umask 077; for file in $files; do [ -L "${file%%:*}" ] || { printf %s "${file#*:}" | base64 -d >.orca-new && sync .orca-new && mv -f .orca-new "${file%%:*}"; }; done; } >/dev/null 2>&1
SELECT to_json(pg_reload_conf());
