-- A standby that is already running can still have the slots that it had as the primary.
\set ON_ERROR_STOP off
SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots
WHERE pg_is_in_recovery() AND NOT active \gset
\set ON_ERROR_STOP on

-- Saves the configuration files with which the server has started. The start script of a standby can return to them.
SELECT current_setting('data_directory') AS directory \gset
\setenv ORCA_DIRECTORY :directory
\! { cd "$ORCA_DIRECTORY" || exit; umask 077; for file in postgresql.conf postgresql.auto.conf pg_hba.conf pg_ident.conf; do cat "$file" >.orca-new && sync .orca-new && mv -f .orca-new ".orca-working-$file"; done; : >.orca-started && rm -f .orca-starting; } >/dev/null 2>&1
\echo true
