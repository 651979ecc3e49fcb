"""Local volumes on the test cluster: their placement, their copies, drains, and a database that loses a disk.

`make test-full PART=local-volumes` runs this.
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from curve_csi.block import volume_id
from curve_storage.model.pool_names import DEFAULT_POOL, local_pool_name
from curve_storage.units import CHUNK_SIZE, MiB
from curve_storage.wire.messages import split_group
from e2e.databases.servers import Postgres
from e2e.smoke import faults
from e2e.tests.local_pool import LOCAL_CLASS, POOL, LocalPool
from testkit.docs.guides import Guides
from testkit.installation.install import HEALTHY_TIMEOUT, NAMESPACE, XFS_CLASS, Installation
from testkit.installation.workload import Workload, claim, pod, volume_snapshot
from testkit.testcluster import pods
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.usefixtures("local_pool")]
DATA = "/var/lib/postgresql/data"
CURVE = f"kubectl exec -n {NAMESPACE} deploy/curve-csi-controller -c driver -- curve "


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Guides:
    return Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)


@pytest.fixture
def work(box: KubeCluster) -> Iterator[Workload]:
    made = Workload(box)
    yield made
    made.remove_all()
    made.delete("volumesnapshots", "--all")


def pool_of(box: KubeCluster, name: str) -> str:
    """Return the pool of a bound PVC."""
    volume = box.get("pv", box.get("pvc", name)["spec"]["volumeName"])
    return volume_id.parse(volume["spec"]["csi"]["volumeHandle"]).pool


def chunk_files(disk: Path) -> set[Path]:
    return set(disk.glob("**/copysets/*/chunk_*"))


def sent_bytes(box: KubeCluster, node: str) -> int:
    """Return how much a node has sent to the other nodes and the control plane."""
    lines = Path(f"/proc/{box.node(node).init()}/net/dev").read_text().splitlines()
    counters = {name.strip(): values.split() for name, _, values in (line.partition(":") for line in lines)}
    return int(counters["eth0"][8])


def test_adding_the_pool_restarts_no_chunkserver(local_pool: LocalPool) -> None:
    assert local_pool.chunkserver_containers() == local_pool.chunkservers_before != set()


def test_each_class_writes_only_to_its_own_disks_and_local_data_stays_on_its_node(
    box: KubeCluster, local_pool: LocalPool, work: Workload, guides: Guides, tmp_path: Path
) -> None:
    example = (REPOSITORY / "examples/local-pvc.yaml").read_text()
    (tmp_path / "local-pvc.yaml").write_text(example.replace("busybox:1.36", catalog.references()["curve-workload"]))
    guides.follow("pools", "Local volumes", {"examples/": "", "kubectl curve ": CURVE})
    node = box.get("pod", "scratch")["spec"]["nodeName"]
    assert pool_of(box, "scratch") == local_pool_name(POOL, node)
    box.apply(claim("replicated"), pod("replicated", "replicated", "exec sleep 3600", node=node))
    box.wait("pod ready", lambda: work.ready("replicated"), 300, 1)

    names = {each["id"]: each["name"] for each in local_pool.query("pool", "list")}
    disks = {path: DEFAULT_POOL for each in box.nodes() for path in each.data.glob("curve/disk?")}
    disks |= {local_pool.directory(each.name): local_pool_name(POOL, each.name) for each in box.nodes()}
    size = 128 * MiB

    def write(name: str, replicas: int) -> int:
        """Write a file, wait for its chunks on the disks of the PVC's pool, and return the bytes that left the node."""
        own_pool = pool_of(box, name)
        before = {path: chunk_files(path) for path, pool in disks.items() if pool == own_pool}
        sent_before = sent_bytes(box, node)
        command = f"dd if=/dev/urandom of=/data/file bs=1M count={size // MiB} iflag=fullblock conv=fsync"
        work.run(name, *command.split(), timeout=300)
        # The file may begin and end in chunks that exist already.
        expected = replicas * (size // CHUNK_SIZE - 2)
        box.wait("chunks written", lambda: sum(len(chunk_files(path) - before[path]) for path in before) >= expected)
        return sent_bytes(box, node) - sent_before

    local = write("scratch", 1)
    replicated = write("replicated", 3)
    print(f"MiB that left the node for {size >> 20} MiB: {local >> 20} if local, {replicated >> 20} if replicated")
    assert local < 0.1 * size and replicated > 0.9 * size
    for path, pool in disks.items():
        assert {names[split_group(int(each.parent.name, 16))[0]] for each in chunk_files(path)} <= {pool}, path


def test_snapshot_is_restored_on_another_node_and_into_a_replicated_class(box: KubeCluster, work: Workload) -> None:
    first, second, third = (each.name for each in box.nodes()[:3])
    checksum = "sha256sum /data/file"
    script = f"head -c 8M /dev/urandom > /data/file; sync -f /data; {checksum}"
    box.apply(claim("source", storage_class=LOCAL_CLASS), pod("source", "source", script, node=first))
    expected = work.finish("source", 300)
    assert "/data/file" in expected
    box.apply(volume_snapshot("source", "source", volumeSnapshotClassName="curve-snapshot"))
    box.wait("snapshot ready", lambda: box.get("volumesnapshot", "source").get("status", {}).get("readyToUse"), every=2)
    for name, storage_class, node in (("moved", LOCAL_CLASS, second), ("replicated", XFS_CLASS, third)):
        box.apply(claim(name, storage_class=storage_class, snapshot="source"), pod(name, name, checksum, node=node))
    assert work.finish("moved", 300) == work.finish("replicated", 300) == expected
    assert (pool_of(box, "moved"), pool_of(box, "replicated")) == (local_pool_name(POOL, second), DEFAULT_POOL)


class Orders(Postgres):
    """The CloudNativePG cluster of the example. Each instance's PVC has the name of its pod."""

    def primary(self) -> str:
        return str(self.box.get("clusters.postgresql.cnpg.io", self.name)["status"]["currentPrimary"])

    def await_instances(self) -> dict[str, str]:
        """Wait for three ready instances, and return the node of each."""
        found: dict[str, str] = {}

        def is_complete() -> bool:
            found.clear()
            for each in self.box.get("pods")["items"]:
                metadata = each["metadata"]
                is_instance = metadata.get("labels", {}).get("cnpg.io/podRole") == "instance"
                if is_instance and "deletionTimestamp" not in metadata and pods.is_ready(each):
                    found[metadata["name"]] = each["spec"]["nodeName"]
            return len(found) == 3

        self.box.wait("three instances ready", is_complete, 600, 2)
        return found

    def commit(self) -> int:
        """Commit a row, and return its number."""
        number = time.time_ns()
        self.sql(self.primary(), f"INSERT INTO marks VALUES ({number})")
        return number

    def await_everywhere(self, *numbers: int) -> None:
        """Wait until three instances have these rows."""
        names = self.await_instances()
        expected = set(map(str, numbers))
        self.box.wait(
            "every instance has the commits",
            lambda: all(expected <= set(self.sql(name, "TABLE marks").split()) for name in names),
            300,
            2,
        )


@pytest.fixture(scope="class")
def orders(box: KubeCluster, cloudnative_pg: None) -> Orders:
    cluster = yaml.safe_load((REPOSITORY / "examples/cloudnative-pg/cluster.yaml").read_text())
    # The database's own budget would refuse a drain while an instance is lost, and so hide whether Curve allows it.
    storage = {"storageClass": LOCAL_CLASS, "size": "2Gi"}
    image = cluster["spec"]["imageName"].replace("registry.example.com", "localhost")
    cluster["spec"].update(imageName=image, storage=storage, enablePDB=False)
    box.apply(cluster, server_side=False)
    database = Orders(box, "orders")
    database.await_instances()
    database.sql(database.primary(), "CREATE TABLE IF NOT EXISTS marks (number bigint)")
    return database


@contextmanager
def drained(box: KubeCluster, node: str) -> Iterator[None]:
    """Drain a node, and check that its volumes were unmounted and its chunkservers evicted. Uncordon it afterwards."""
    try:
        box.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=10m", timeout=630)
        assert not any(map(pods.is_ready, faults.pods(box, "chunkserver", node)))
        box.wait("volumes unmounted", lambda: not box.get("node", node)["status"].get("volumesInUse"), 60, 1)
        yield
    finally:
        box.kubectl("uncordon", node)


def destroy_disk(box: KubeCluster, local_pool: LocalPool, node: str) -> None:
    """Kill a node's local chunkserver, and leave it an empty disk to restart on."""
    directory = local_pool.directory(node)
    lost = directory.with_name(f"lost-{time.time_ns()}")
    lost.mkdir()
    faults.kill_main(box, f"{local_pool.disks()[node]['name']}-0")
    for entry in list(directory.iterdir()):
        entry.rename(lost / entry.name)
    shutil.rmtree(lost, ignore_errors=True)


class TestCloudNativePg:
    def test_instances_are_on_three_nodes_and_store_their_data_once(
        self, box: KubeCluster, local_pool: LocalPool, orders: Orders
    ) -> None:
        """The growth is compared, because the log of XFS alone is as large as a new database."""
        nodes = orders.await_instances()
        work = Workload(box)
        assert len(set(nodes.values())) == 3
        assert all(pool_of(box, name) == local_pool_name(POOL, node) for name, node in nodes.items())

        def measure() -> tuple[int, int]:
            orders.sql(orders.primary(), "CHECKPOINT")
            orders.await_everywhere(orders.commit())
            chunks = data = 0
            for name, node in nodes.items():
                orders.sql(name, "CHECKPOINT")
                work.run(name, "sync", "-f", DATA, timeout=300)
                chunks += len(chunk_files(local_pool.directory(node))) * CHUNK_SIZE
                data += int(work.run(name, "du", "--summarize", "--bytes", DATA).split()[0])
            return chunks, data

        chunks_before, data_before = measure()
        orders.sql(orders.primary(), "CREATE TABLE filler (payload text) WITH (autovacuum_enabled = false)")
        for _ in range(10):
            orders.sql(orders.primary(), "INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, 20000)")
        chunks, data = measure()
        orders.sql(orders.primary(), "DROP TABLE filler")
        print(f"MiB of chunks: {chunks_before >> 20} to {chunks >> 20}; of data: {data_before >> 20} to {data >> 20}")
        assert 0.5 <= (chunks - chunks_before) / (data - data_before) <= 1.1

    def test_drain_unmounts_the_volume_and_the_instance_returns_to_it(
        self, box: KubeCluster, installation: Installation, orders: Orders
    ) -> None:
        nodes = orders.await_instances()
        before = orders.commit()
        node = nodes[max(nodes.keys() - {orders.primary()})]
        assert box.get("node", node)["status"].get("volumesInUse")
        with drained(box, node):
            during = orders.commit()
        box.wait("Curve healthy", installation.healthy, HEALTHY_TIMEOUT, 2, extend=True)
        orders.await_everywhere(before, during)
        assert orders.await_instances() == nodes

    def test_lost_disk_blocks_no_drain_and_is_replaced_once_it_is_declared_lost(
        self, box: KubeCluster, installation: Installation, local_pool: LocalPool, orders: Orders, guides: Guides
    ) -> None:
        nodes = orders.await_instances()
        before = orders.commit()
        lost, other = sorted(nodes.keys() - {orders.primary()})
        pool = pool_of(box, lost)
        work = Workload(box)

        def is_only_problem() -> bool:
            status = local_pool.query("status")
            reasons = [(each["code"], f"default/{lost}" in each["message"]) for each in status["reasons"]]
            return (status["health"], reasons) == ("degraded", [("local_volumes_unavailable", True)])

        def has_recovered() -> bool:
            status = local_pool.query("status")
            has_copysets = any(each["name"] == pool and each["copysets_healthy"] for each in status["pools"])
            reasons = [(each["code"], f"default/{lost}" in each["message"]) for each in status["reasons"]]
            return has_copysets and reasons == [("data_lost", True)]

        destroy_disk(box, local_pool, nodes[lost])
        try:
            box.wait("only the lost volume is reported", is_only_problem, HEALTHY_TIMEOUT, 3)
            box.wait("CurveCluster degraded", lambda: installation.cluster()["status"]["health"] == "Degraded", every=2)
            during = orders.commit()
            with drained(box, nodes[other]):
                pass
            box.wait("the drained node has caught up", is_only_problem, HEALTHY_TIMEOUT, 3, extend=True)
        # Without this, the volume could never be unmounted.
        finally:
            adapted = {"kubectl curve ": CURVE, "rescue node-1": f"rescue {nodes[lost]} --yes"}
            declared = time.monotonic()
            guides.follow("pools", "Recover from a lost local disk", adapted)
        box.wait("the pool has new copysets", has_recovered, HEALTHY_TIMEOUT, 3)
        seconds = time.monotonic() - declared
        print(f"The pool had new copysets {seconds:.0f} s after its disk was declared lost")

        volume = box.get("pvc", lost)["spec"]["volumeName"]
        work.delete(f"pvc/{lost}", "--wait=false")
        work.delete(f"pod/{lost}", "--grace-period=1")
        box.wait("lost volume deleted", lambda: not box.kubectl("get", "pv", volume, "--ignore-not-found"), 180, 2)
        box.wait("Curve healthy", installation.healthy, HEALTHY_TIMEOUT, 3)
        orders.await_everywhere(before, during)
        assert set(orders.await_instances().values()) == set(nodes.values())
        assert seconds <= 120


def test_removing_the_local_disks_restarts_no_other_chunkserver(box: KubeCluster, local_pool: LocalPool) -> None:
    """This must be the last test of the module."""
    Workload(box).remove_all()
    before = local_pool.chunkserver_containers()
    local_pool.remove()
    assert local_pool.chunkserver_containers() == before
