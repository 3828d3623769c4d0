SELECT pg_sleep(6);
CREATE TABLE notes (text text);
