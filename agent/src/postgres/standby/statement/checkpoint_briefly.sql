-- Prints whether a checkpoint has finished in time. Neither result ends the session.
\set ON_ERROR_STOP off
SET statement_timeout = '3s';
CHECKPOINT;
\set has_failed :ERROR
SET statement_timeout = 0;
\set ON_ERROR_STOP on
SELECT to_json(NOT :has_failed);
