-- Needs the variable `verifier`. The commit must not wait for a standby that cannot connect without it.
BEGIN;
SET LOCAL synchronous_commit = local;
SELECT 'CREATE ROLE orca_replication' WHERE NOT EXISTS (SELECT FROM pg_authid WHERE rolname = 'orca_replication') \gexec
ALTER ROLE orca_replication LOGIN REPLICATION PASSWORD :'verifier';
COMMIT;
SELECT 'true';
