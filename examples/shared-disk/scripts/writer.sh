# Fence the previous writer, mount the shared disk and run PostgreSQL on it.
export PGDATA=/shared/data
as_postgres="setpriv --reuid=postgres --regid=postgres --clear-groups"

python3 /scripts/acquire.py /dev/shared
# Unlike blkid, cmp cannot mistake a device that fails to read for a blank one.
if cmp --silent --bytes=1M /dev/shared /dev/zero; then
  mkfs.ext4 -q /dev/shared
fi
mkdir -p /shared
mount -t ext4 -o errors=remount-ro /dev/shared /shared
chown postgres /shared

if [ ! -d "$PGDATA" ]; then
  rm -rf /shared/new
  $as_postgres initdb --pgdata=/shared/new --data-checksums --auth-local=trust --auth-host=scram-sha-256 \
    --pwfile=/run/password/password --no-sync
  echo 'host all,replication all all scram-sha-256' >> /shared/new/pg_hba.conf
  printf '%s\n' "listen_addresses = '*'" 'max_slot_wal_keep_size = 2GB' >> /shared/new/postgresql.conf
  sync -f /shared
  mv -T /shared/new "$PGDATA"
  sync -f /shared
fi

# The previous writer's lock file is obsolete, and so is the slot that this pod used as a reader.
rm -rf "$PGDATA/postmaster.pid" "$PGDATA/pg_replslot/$SLOT"
# After a failed write, only a new mount shows what is really on the disk.
exec $as_postgres postgres -c restart_after_crash=off
