"""Pods that run PostgreSQL under load, and that check a restored copy of its volumes."""

from collections.abc import Mapping
from typing import Any

from testkit.installation.workload import pod
from testkit.testcluster.images.dockerfile import POSTGRES

ACKNOWLEDGED = "/tmp/acknowledged"
"""A file outside the volumes that gains a line after each commit to the table `ledger`."""

_PREAMBLE = """
export PGDATA=/data/pg PGHOST=/tmp
cd /tmp
start() { pg_ctl start --timeout=240 -o "-k /tmp -c listen_addresses= -c shared_buffers=4MB -c max_wal_size=96MB"; }
sql() { psql --quiet --no-align --tuples-only --set=ON_ERROR_STOP=1 "$@"; }
"""
# Few buffers and frequent checkpoints keep writing data pages, which must never be ahead of the WAL in a snapshot.
LOAD = f"""
initdb --data-checksums --auth=trust $(test -d /wal && echo --waldir=/wal/pg)
start
pgbench --initialize --quiet
sql -c 'create table ledger (id integer primary key)'
pgbench --no-vacuum --client=2 --rate=50 --time=86400 &
while echo 'checkpoint;'; do sleep 1; done | sql &
seq 100000000 | sed 's/.*/insert into ledger select & from pg_sleep(0.01) returning id;/' | sql > {ACKNOWLEDGED}
"""
CHECK = """
rm "$PGDATA/postmaster.pid"
start
echo "present: $(sql -c 'select count(*) from ledger where id <= {acknowledged}')."
echo "balanced: $(sql -c 'select sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts')."
pg_amcheck --install-missing --heapallindexed --schema=public postgres
pg_ctl stop --timeout=240
pg_checksums --check
"""


def database_pod(name: str, claims: Mapping[str, str], script: str) -> dict[str, Any]:
    """Return a pod that runs a script as the user postgres. `claims` maps "data", and optionally "wal", to PVCs."""
    directories = " ".join(f"/{role}" for role in claims)
    as_postgres = "setpriv --reuid=postgres --regid=postgres --clear-groups"
    result = pod(name, claims["data"], f'chown postgres {directories}; exec {as_postgres} sh -ec "$0"')
    (container,) = result["spec"]["containers"]
    container["image"] = POSTGRES.reference
    container["securityContext"] = {"runAsUser": 0, "runAsGroup": 0}
    container["command"].append(_PREAMBLE + script)
    container["volumeMounts"] = [{"name": role, "mountPath": f"/{role}"} for role in claims]
    result["spec"]["volumes"] = [
        {"name": role, "persistentVolumeClaim": {"claimName": claim}} for role, claim in claims.items()
    ]
    return result
