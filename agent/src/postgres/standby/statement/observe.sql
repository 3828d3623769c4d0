-- Needs the variable `standby`. A configuration file that cannot be read must not end the session.
\set digest ''
\set ON_ERROR_STOP off
EXECUTE configuration(false) \gset
\set ON_ERROR_STOP on
EXECUTE observe(:'standby', :'digest');
