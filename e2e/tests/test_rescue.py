"""Two of three nodes are erased under load with their etcd members, and the guide rescues the cluster from the third.

`make test-full PART=rescue` runs this.
"""

import shutil
import time
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from e2e.lifecycle import scenarios
from e2e.lifecycle.installation import LifecycleInstallation
from e2e.tests.postgresql import database_pod
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images.dockerfile import POSTGRES
from testkit.testcluster.node_operations import ClusterNode
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3600)]

GUIDE = ("recover-from-node-failure", "Rescue the cluster after losing most nodes or disks")
WAIT = "kubectl -n curve-system wait"
LAST_STEPS = ("kubectl curve fs fsck", "kubectl curve rescue --accept", "kubectl curve status", WAIT)
WRITERS = ("stays", "moves")
"""Each has a database and a directory of the shared PVC. The first runs on the node that survives."""
DATABASE = """
test -d "$PGDATA" || initdb --data-checksums --auth=trust
rm -f "$PGDATA/postmaster.pid"
start
test "$(sql -c "select to_regclass('ledger')")" || pgbench --initialize --quiet
sql -c 'create table if not exists ledger (id serial primary key, at timestamptz default now())'
pgbench --no-vacuum --rate=5 --time=86400 &
while echo 'insert into ledger default values;'; do sleep 0.5; done | sql
"""
WRITE_FILES = """
mkdir -p /data/$HOSTNAME; cd /data/$HOSTNAME; i=$(cat count 2> /dev/null || echo 0)
while i=$((i+1)); do seq $i $((i+30000)) > $i; echo $i > next; sync $i next; mv next count; sync .; sleep 1; done
"""
"""Writes files that are too large for the metaservers, so that their contents go to the object store."""
CHECK_FILES = "cd /data/$HOSTNAME; for i in $(seq {count}); do seq $i $((i+30000)) | cmp - $i; done"
CHECK_DATABASE = "pg_amcheck -h/tmp -Upostgres --install-missing --heapallindexed --schema=public postgres"
BALANCED = "select sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts"


class Written(NamedTuple):
    """How many rows and files a writer has stored."""

    rows: int
    files: int


def with_owner(template: dict[str, Any], preferred_node: str) -> dict[str, Any]:
    """Return a StatefulSet for a pod, which runs on a node for as long as that exists."""
    name = template["metadata"]["name"]
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [preferred_node]}]}
    affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": term}]}
    spec = template["spec"] | {"restartPolicy": "Always", "affinity": {"nodeAffinity": affinity}}
    labels = {"app": name}
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name, "namespace": DEFAULT},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
    }


def start_writers(box: KubeCluster, nodes: list[str]) -> None:
    box.provide_images(POSTGRES)
    box.apply(claim("uploads", mode="ReadWriteMany", storage_class=FILES_CLASS))
    for name, node in zip(WRITERS, nodes, strict=True):
        box.apply(
            claim(name),
            with_owner(database_pod(f"pg-{name}", {"data": name}, DATABASE), node),
            with_owner(pod(f"files-{name}", "uploads", WRITE_FILES), node),
        )


def query(box: KubeCluster, name: str, statement: str) -> str:
    return Workload(box).run(f"pg-{name}-0", "psql", "-h/tmp", "-Upostgres", "-Atc", statement, timeout=30).strip()


def read_written(box: KubeCluster, name: str) -> Written:
    files = Workload(box).run(f"files-{name}-0", "sh", "-c", "cat /data/$HOSTNAME/count", timeout=30)
    return Written(int(query(box, name, "select count(*) from ledger")), int(files))


def await_writes(box: KubeCluster, beyond: dict[str, Written]) -> dict[str, Written]:
    """Wait until every writer has stored more rows and more files than `beyond`, and return the new numbers."""
    found: dict[str, Written] = {}

    def have_advanced() -> bool:
        found.update({name: read_written(box, name) for name in WRITERS})
        return all(now > then for name in WRITERS for now, then in zip(found[name], beyond[name], strict=True))

    box.wait("all pods write", have_advanced, 600, every=3)
    return found


def verify(box: KubeCluster, expected: dict[str, Written], failed_at: float) -> None:
    """Check the databases and files, and that `expected` is from before the failure instead of written again."""
    work = Workload(box)
    for name, written in expected.items():
        old_rows = int(query(box, name, f"select count(*) from ledger where at < to_timestamp({failed_at})"))
        old_files = work.run(
            f"files-{name}-0", "find", f"/data/files-{name}-0", "-name", "[0-9]*", "!", "-newermt", f"@{failed_at}"
        )
        print(f"{name}: {old_rows} rows and {len(old_files.split())} files from before the failure are present")
        assert old_rows >= written.rows and len(old_files.split()) >= written.files
        assert query(box, name, BALANCED) == "t"
        work.run(f"pg-{name}-0", *CHECK_DATABASE.split())
        work.run(f"files-{name}-0", "sh", "-ec", CHECK_FILES.format(count=written.files))


def erase(node: ClusterNode) -> None:
    for entry in (node.data / "curve").iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def test_cluster_is_rescued_from_one_node_and_then_upgraded(
    box: KubeCluster, installation: Installation, tmp_path: Path
) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    plugin = Plugin(box.paths.bin / "kubectl", box.kubeconfig)
    site = LifecycleInstallation(box, installation, Progress())
    *lost, survivor = box.nodes()
    start_writers(box, [survivor.name, lost[0].name])
    early = await_writes(box, dict.fromkeys(WRITERS, Written(10, 10)))
    # Each file takes more than a second.
    last = await_writes(box, {name: Written(each.rows, each.files + 45) for name, each in early.items()})

    for node in lost:
        node.stop()
    failed_at = time.time()
    print(f"written just before the failure: {last}")
    for node in lost:
        erase(node)
    names = " ".join(node.name for node in lost)
    arguments = {"rescue node-2 node-3": f"rescue --yes {names}", "node-2 node-3": names}
    guides.follow(*GUIDE, arguments | {"kubectl curve": ":", WAIT: ":"})
    site.wait("the status names the command", lambda: "kubectl curve rescue" in site.status()["message"])
    assert "kubectl curve rescue" in plugin.findings()[0]["remedy"]
    output = guides.follow(*GUIDE, arguments | dict.fromkeys(("kubectl delete", *LAST_STEPS), ":"))
    print(output, f"rescued {time.time() - failed_at:.0f} s after the failure")
    assert all(f"{DEFAULT}/{name}" in output for name in (*WRITERS, "uploads"))

    await_writes(box, last)
    print(f"all pods write on one node {time.time() - failed_at:.0f} s after the failure")
    for node in lost:
        node.start()
    site.wait("the nodes have joined", lambda: len(box.get("nodes")["items"]) == len(box.nodes()))
    site.wait("the replicas are rebuilt", lambda: (count := site.status()["copysets"])["healthy"] == count["total"] > 0)
    # This repeats the rescue, which must not affect the new disks of the same nodes.
    guides.follow(*GUIDE, arguments | {"kubectl delete": ":"})
    site.await_healthy()
    print(f"healthy {time.time() - failed_at:.0f} s after the failure")
    verify(box, early, failed_at)

    scenarios.upgrade(site)
    site.await_healthy()
    await_writes(box, {name: read_written(box, name) for name in WRITERS})
    verify(box, early, failed_at)
    site.check_stores()
    site.wait("etcd is on all nodes", lambda: len({each["node"] for each in site.status()["etcdMembers"]}) == 3)
    print(f"upgraded {time.time() - failed_at:.0f} s after the failure")
