#!/bin/bash
# Adds this member's own settings to the common configuration, and starts Patroni.
set -euo pipefail
# The first process of a container ignores signals for which it has no handler.
trap 'exit 143' TERM

# Patroni would leave its API open without a password.
: "${PATRONI_RESTAPI_PASSWORD:?must not be empty}"

# Patroni writes these passwords to a file with one entry per line, so standbys could not join or rewind.
if [[ $PATRONI_SUPERUSER_PASSWORD$PATRONI_REPLICATION_PASSWORD == *$'\n'* ]]; then
  echo "cannot start Patroni: superuser-password or replication-password contains a newline. Remove it from the Secret" >&2
  exit 1
fi

host=$PATRONI_KUBERNETES_POD_IP
listen=0.0.0.0
if [[ $host == *:* ]]; then
  host="[$host]"
  listen="[::]"
fi
export PATRONI_POSTGRESQL_CONNECT_ADDRESS=$host:5432
export PATRONI_RESTAPI_CONNECT_ADDRESS=$host:8008 PATRONI_RESTAPI_LISTEN=$listen:8008

read -ra priorities <<< "$PRIORITIES"
{
  cat /etc/patroni/patroni.yaml
  echo "tags: {failover_priority: ${priorities[${PATRONI_NAME##*-}]:-1}}"
} > /tmp/patroni.yaml

if [ -e /etc/tls/tls.crt ]; then
  ln -sf /etc/tls/tls.crt /etc/tls/tls.key /tmp
else
  # Nobody can verify this certificate, but it keeps the traffic from those who can only listen.
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 36500 -subj /CN=postgres \
    -keyout /tmp/tls.key -out /tmp/tls.crt
  chmod 600 /tmp/tls.key
fi

# The kubelet may make the directory group-writable when it applies fsGroup, which PostgreSQL refuses.
mkdir -p /data/postgres
chmod 700 /data/postgres

# Kubernetes has the current settings. On a restored volume, this copy would bring in those of the original release.
rm -f /data/postgres/patroni.dynamic.json

if [ -e /data/postgres/PG_VERSION ]; then
  until python3 /etc/patroni/require-all-votes.py; do sleep 3; done
  bash /etc/patroni/set-passwords.sh &
else
  python3 /etc/patroni/require-primary.py &
  wait $!
fi

python3 /etc/patroni/monitor.py &

exec patroni /tmp/patroni.yaml
