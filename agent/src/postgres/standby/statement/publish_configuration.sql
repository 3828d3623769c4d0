-- Needs the variable `publication`. The comment reaches the standby through the WAL. Unlike a role, this tablespace is
-- in no dump and cannot be dropped.
BEGIN;
SET LOCAL synchronous_commit = local;
COMMENT ON TABLESPACE pg_global IS :'publication';
COMMIT;
SELECT 'true';
