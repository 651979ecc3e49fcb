\set ON_ERROR_STOP on
\getenv password APP_PASSWORD
CREATE ROLE app LOGIN PASSWORD :'password';
CREATE DATABASE app OWNER app;
CREATE EXTENSION pg_stat_statements;

-- In quorum mode, Patroni sets no valid synchronous_standby_names until the first standby has joined. This default makes
-- commits wait from the start. Patroni's own setting overrides it.
COPY (SELECT $$synchronous_standby_names = '*'$$) TO PROGRAM 'cat >> postgresql.base.conf';
SELECT pg_reload_conf();
