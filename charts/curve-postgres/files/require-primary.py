"""Fail if this member's empty volume belongs to an existing database that has no primary to copy from.

Patroni would wait forever if the volumes of all members are new, but Kubernetes still has the state of the former ones.
"""

import time

from patroni.config import Config
from patroni.dcs import get_dcs

config = Config("/tmp/patroni.yaml")
dcs = get_dcs(config)
first = cluster = dcs.get_cluster()
# The key is empty while another member creates the database.
seconds = 300 if cluster.initialize == "" else 2 * config["bootstrap"]["dcs"]["ttl"]
deadline = time.monotonic() + seconds
# The lock may be left over too, so only its renewal shows that there is a primary.
while (cluster.initialize is not None or not cluster.sync.is_empty) and (
    cluster.is_unlocked() or (first.leader and cluster.leader.version == first.leader.version)
):
    if time.monotonic() > deadline:
        raise SystemExit(
            f"cannot start {config['name']}: its volume is empty, and the existing database {config['scope']} has had "
            f"no primary to copy from for {seconds} s. If another member has the data, start that member. Otherwise, "
            "restore the PVCs. To create an empty database instead, delete the state of the former one: kubectl delete "
            f"endpoints -n {config['kubernetes']['namespace']} -l app.kubernetes.io/instance={config['scope']}"
        )
    time.sleep(1)
    cluster = dcs.get_cluster()
