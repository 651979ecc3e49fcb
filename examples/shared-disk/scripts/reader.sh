# Copy the database from the writer, and follow it through a replication slot, which is stored on the shared disk.
export PGDATA=/standby/data
PGPASSWORD=$(cat /run/password/password)
export PGPASSWORD
as_postgres="setpriv --reuid=postgres --regid=postgres --clear-groups"
writer="host=shared-pg user=postgres application_name=$SLOT connect_timeout=3"

until
  rm -rf "$PGDATA" &&
    pg_receivewal --dbname="$writer" --slot="$SLOT" --create-slot --if-not-exists &&
    $as_postgres pg_basebackup --dbname="$writer" --slot="$SLOT" --pgdata="$PGDATA" --checkpoint=fast \
      --write-recovery-conf --no-sync
do
  sleep 2
done
exec $as_postgres postgres -c wal_receiver_timeout=15s
