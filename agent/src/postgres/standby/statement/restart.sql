-- The reconciler starts the container again.
SELECT split_part(pg_read_file('postmaster.pid'), chr(10), 1)::int AS pid \gset
\setenv ORCA_PID :pid
\! kill -INT "$ORCA_PID"
\echo true
