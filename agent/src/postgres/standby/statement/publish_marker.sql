-- Needs the variable `marker`. The comment reaches the standby through the WAL.
BEGIN;
SET LOCAL synchronous_commit = local;
COMMENT ON ROLE orca_replication IS :'marker';
COMMIT;
SELECT 'true';
