-- Needs the variable `marker`.
SELECT current_setting('data_directory') || '/.orca-wal' AS file \gset
\setenv ORCA_FILE :file
\setenv ORCA_MARKER :marker
\! { umask 077; echo "$ORCA_MARKER" >"$ORCA_FILE.new" && sync "$ORCA_FILE.new" && mv -f "$ORCA_FILE.new" "$ORCA_FILE"; } >/dev/null 2>&1
SELECT 'true';
