-- Moves the session to another database, or ends it if there is none. psql interprets some names as options.
SELECT count(*) > 0 AS has_other, min(datname::text) AS other FROM (
    SELECT datname FROM pg_database
    WHERE datallowconn AND datconnlimit <> -2 AND datname <> current_database() AND datname !~ '^-|[=:]'
    ORDER BY datname <> 'postgres', datname = 'template1', oid LIMIT 1) AS candidate \gset
\if :has_other
\connect :"other"
\else
\quit
\endif
