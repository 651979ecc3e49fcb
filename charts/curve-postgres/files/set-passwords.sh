#!/bin/bash
# Waits until this member is the primary, and then gives the roles the passwords in the Secret. A restored volume has
# those of its former Secret, with which no standby could log in.
set -u

alter_roles() {
  local key
  # The files follow the Secret, while the environment may be older than a password that has been changed since.
  for key in superuser replication app; do
    IFS= read -rd '' "${key}_password" < "/etc/passwords/$key-password"
    export "${key}_password"
  done
  psql --no-psqlrc --quiet --username=postgres --set=ON_ERROR_STOP=1 <<'SQL'
\getenv superuser superuser_password
\getenv replication replication_password
\getenv app app_password
-- No standby can confirm these commits before they have taken effect.
SET synchronous_commit = local;
SET log_statement = none;
SET log_min_duration_statement = -1;
SET log_min_error_statement = panic;
SELECT format('ALTER ROLE %I PASSWORD %L', rolname, password)
  FROM (VALUES ('postgres', :'superuser'), ('replication', :'replication'), ('rewind', :'replication'), ('app', :'app'))
    AS wanted (rolname, password)
  JOIN pg_roles USING (rolname) \gexec
SQL
}

until [ "$(psql -XAt --username=postgres --command='SELECT pg_is_in_recovery()' 2> /dev/null)" = f ] && alter_roles; do
  sleep 3
done
