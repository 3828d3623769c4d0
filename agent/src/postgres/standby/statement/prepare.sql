-- The session is idle for long periods, and its statements must not fill the service's log.
SELECT count(set_config(name, '0', false)) FROM pg_settings
WHERE name IN ('idle_session_timeout', 'lock_timeout', 'transaction_timeout') \gset
SET application_name = 'orca-standby';
SET plan_cache_mode = force_generic_plan;
SET jit = off;
SET log_statement = none;
SET log_duration = off;
SET log_min_duration_statement = -1;
SET default_transaction_read_only = off;
SET default_transaction_isolation = 'read committed';

-- The configuration files in the data directory, as words of the form NAME:BASE64. The parameter is whether to return
-- them in addition to their digest. Every user can read the published digest, so it includes a secret.
PREPARE configuration(bool) AS
WITH file AS (
    SELECT name, pg_read_binary_file(name, 0, 1000000, true) AS content
    FROM unnest('{postgresql.conf,postgresql.auto.conf,pg_hba.conf,pg_ident.conf}'::text[]) AS name
), shared AS (
    -- With these settings, a standby could stop replaying, and would then never receive their correction.
    SELECT name, CASE WHEN name <> 'postgresql.auto.conf' THEN content ELSE decode(regexp_replace(
        encode(content, 'escape'), '^(primary_|recovery_|hot_standby |synchronous_standby_names ).*\n', '', 'gn'), 'escape')
        END AS content
    FROM file
), bundle AS (
    SELECT string_agg(name || ':' || replace(encode(content, 'base64'), chr(10), ''), ' ' ORDER BY name COLLATE "C") AS files,
        string_agg(name || encode(sha256(content), 'hex'), ' ' ORDER BY name COLLATE "C") AS digests
    FROM shared
)
SELECT coalesce(encode(sha256(convert_to(
        digests || (SELECT rolpassword FROM pg_authid WHERE rolname = 'orca_replication'), 'UTF8')), 'hex'), '') AS digest,
    -- A response has at most 1 MiB, and the encrypted files are a third larger.
    CASE WHEN $1 AND length(files) < 700000 THEN files ELSE '' END AS files
FROM bundle;

-- The parameters are the name of the standby and the digest of the configuration.
PREPARE observe(text, text) AS
WITH sender AS (
    -- After a network fault, the standby can have a second connection.
    SELECT state = 'streaming' AS is_streaming, sync_state = 'sync' AS is_synchronous,
        coalesce(flush_lsn - '0/0', 0) AS flushed
    FROM pg_stat_replication
    -- The role has no name if it was dropped after the standby connected, as when a dump is loaded.
    WHERE application_name = $1 AND (usename = 'orca_replication' OR usename IS NULL)
    ORDER BY is_synchronous DESC, flushed DESC LIMIT 1
), login AS (
    SELECT oid, rolpassword FROM pg_authid WHERE rolname = 'orca_replication' AND rolreplication AND rolcanlogin
)
SELECT json_build_object(
    -- Unlike the postmaster, the checkpointer also restarts when another process has crashed.
    'started_at', coalesce(
        (SELECT extract(epoch FROM max(backend_start))::text FROM pg_stat_activity WHERE backend_type = 'checkpointer'),
        extract(epoch FROM pg_postmaster_start_time())::text),
    'system_id', (SELECT system_identifier FROM pg_control_system()),
    'loaded_epoch', current_setting('orca.epoch', true),
    'standby_names', current_setting('synchronous_standby_names'),
    'primary_conninfo', current_setting('primary_conninfo'),
    'synchronous_commit', current_setting('synchronous_commit'),
    'fsync', current_setting('fsync'),
    'max_wal_senders', current_setting('max_wal_senders')::int,
    'is_in_recovery', pg_is_in_recovery(),
    'position', coalesce(
        CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0', 0),
    'is_receiving', EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'),
    'is_replay_paused', CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END,
    'sender', (SELECT row_to_json(sender) FROM sender),
    'has_waiting_commit', EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'),
    'has_tablespaces', EXISTS (SELECT FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global')),
    'asynchronous_scope', (
        SELECT left(coalesce('role ' || rolname, 'database ' || datname, 'every role'), 80)
        FROM pg_db_role_setting LEFT JOIN pg_authid ON pg_authid.oid = setrole
            LEFT JOIN pg_database ON pg_database.oid = setdatabase, unnest(setconfig) AS setting
        WHERE setting ~* '^synchronous_commit=' AND setting !~* '=(on|true|yes|1|remote_apply)$' ORDER BY 1 LIMIT 1),
    'verifier', (SELECT rolpassword FROM login),
    'has_access_rule', CASE WHEN EXISTS (SELECT FROM sender) OR pg_is_in_recovery() THEN true ELSE EXISTS (
        SELECT FROM pg_hba_file_rules WHERE 'replication' = ANY (database) AND 'orca_replication' = ANY (user_name)) END,
    'login_digest', (
        SELECT encode(sha256(convert_to(
            concat(pg_conf_load_time(), string_agg(rolpassword, ' ' ORDER BY oid)), 'UTF8')), 'hex')
        FROM pg_authid WHERE rolsuper),
    -- A statement that drops, renames or copies a database holds this lock, and waits 5 s for the sessions to leave.
    'blocks_database', NOT pg_is_in_recovery() AND EXISTS (
        SELECT FROM pg_locks JOIN pg_database ON pg_database.oid = objid
        WHERE classid = 'pg_database'::regclass AND datname = current_database()
            AND mode IN ('ShareLock', 'AccessExclusiveLock')),
    'configuration', nullif($2, ''),
    'published_configuration', (
        SELECT left(shobj_description(oid, 'pg_tablespace'), 64) FROM pg_tablespace WHERE spcname = 'pg_global'),
    'is_start_recorded',
        pg_stat_file('.orca-starting', true) IS NULL AND NOT pg_stat_file('.orca-started', true) IS NULL,
    'was_reverted', NOT pg_stat_file('.orca-reverted', true) IS NULL,
    'marker', CASE WHEN current_setting('archive_mode') = 'always' THEN substring(
        encode(pg_read_binary_file('.orca-wal', 0, 256, true), 'escape') FROM '^[0-9]+-[0-9]+ [0-9a-f-]+') END,
    'published_marker', CASE WHEN current_setting('archive_mode') = 'always' THEN substring(
        (SELECT shobj_description(oid, 'pg_authid') FROM login) FROM '^[0-9]+-[0-9]+ [0-9a-f-]+') END);
SELECT 'true';
