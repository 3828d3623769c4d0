-- Prints a `LocalState`, or null after an error, which does not end the session.
\set state null
\set ON_ERROR_STOP off
SET statement_timeout = '2s';
WITH file_setting AS (
    -- The entry of a setting that was removed from the files has its name only in the error.
    SELECT coalesce(file.name, substring(error FROM '"(.*)"'), file.sourcefile || ':' || file.sourceline, error) AS name,
        error, file.sourcefile, coalesce(source = 'command line', false) AS is_in_command,
        file.setting IN (active.setting, current_setting(active.name, true)) AS has_same_value
    FROM pg_file_settings AS file LEFT JOIN pg_settings AS active ON lower(active.name) = lower(file.name)
), raised AS (
    SELECT (regexp_matches(current_setting('orca.raised_limits', true), '--(\w+)=', 'g'))[1] AS name
)
SELECT json_build_object(
    -- A catalog shows only the tables of one database. An unlogged table has an empty file with the suffix `_init`.
    'unlogged_databases', ARRAY(
        SELECT datname FROM pg_database WHERE EXISTS (
            SELECT FROM pg_ls_dir('base/' || oid, true, false) AS file
            WHERE CASE WHEN file LIKE '%\_init' THEN (pg_stat_file('base/' || oid || '/' || file, true)).size = 0
                AND (pg_stat_file('base/' || oid || '/' || left(file, -5), true)).size > 0 END)
        ORDER BY 1 LIMIT 10),
    'slots', ARRAY(SELECT slot_name FROM pg_replication_slots WHERE NOT temporary ORDER BY 1 LIMIT 10),
    'pending_settings', ARRAY(
        SELECT DISTINCT left(name, 80) FROM file_setting WHERE error IS NOT NULL AND NOT is_in_command ORDER BY 1 LIMIT 10),
    'overridden_settings', ARRAY(
        SELECT name FROM file_setting
        WHERE is_in_command AND NOT has_same_value AND sourcefile LIKE '%postgresql.auto.conf'
            AND name NOT IN (SELECT name FROM raised)
        ORDER BY 1 LIMIT 10),
    'raised_limits', ARRAY(SELECT left(name, 80) FROM raised LIMIT 10)) AS state \gset
SET statement_timeout = 0;
\set ON_ERROR_STOP on
\echo :state
