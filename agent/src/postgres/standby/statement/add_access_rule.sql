-- The image's rule for all databases does not apply to replication.
SELECT current_setting('hba_file') AS file, 'host replication orca_replication all scram-sha-256' AS rule \gset
\setenv ORCA_FILE :file
\setenv ORCA_RULE :rule
\! { grep -qxF "$ORCA_RULE" "$ORCA_FILE" || { printf '\n%s\n' "$ORCA_RULE" >>"$ORCA_FILE" && sync "$ORCA_FILE"; }; } >/dev/null 2>&1
SELECT to_json(pg_reload_conf());
