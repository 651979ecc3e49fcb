"""Build the states of a small cluster, in which shop/data and rival/secret share disks, and far/away does not."""

from collections.abc import Sequence
from typing import Any

from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.kube import Claim, Kubernetes, Node, Pod
from curve_storage.diagnosis.model import ClusterState, Disk, Pool, Reason, ReplicaSet, Status, Volume
from curve_storage.diagnosis.samples import Scrape, Target, parse


def scrape(name: str, time: float, text: str) -> Scrape:
    return Scrape(target=Target(name=name, node="n1"), time=time, series=parse(text))


def cluster(
    time: float = 0,
    *,
    io: dict[int, tuple[float, float]] | None = None,
    sync: dict[int, float] | None = None,
    extra: str = "",
    kubernetes: Kubernetes | None = None,
    **fields: Any,
) -> ClusterState:
    """Return the state after `time` seconds. `io` has IOPS and latency by volume, and `sync` the latency by disk."""
    host = extra + "\n"
    for volume, (iops, latency) in ({1: (10, 0.002)} | (io or {})).items():
        host += f'curve_volume_condition{{condition="healthy",volume="{volume}"}} 1\n'
        host += f'curve_volume_request_seconds_count{{operation="write",volume="{volume}"}} {iops * time}\n'
        host += f'curve_volume_request_seconds_sum{{operation="write",volume="{volume}"}} {iops * time * latency}\n'
    scrapes = [scrape("host", time, host)]
    for disk in range(1, 7):
        text = f'curve_replica_server_info{{disk="{disk}"}} 1\n'
        seconds = 5 * time * (sync or {}).get(disk, 0.001)
        for name, labels in (("curve_raft_log_sync", ""), ("curve_chunkserver_io", '{operation="write"}')):
            text += f"{name}_seconds_count{labels} {5 * time}\n{name}_seconds_sum{labels} {seconds}\n"
        scrapes.append(scrape(f"chunkserver{disk}", time, text))
    defaults = {
        "status": Status(),
        "pools": [Pool(id=1, name="default")],
        "largest_volume": {"default": 100},
        "disks": [Disk(id=n, node=f"n{n}", zone=f"z{n % 3}", capacity=100, used=30, copysets=1) for n in range(1, 7)],
        "replica_sets": [ReplicaSet(pool=1, disks=each, healthy=each) for each in ((1, 2, 3), (4, 5, 6))],
        "volumes": [
            Volume(id=1, path="/a", namespace="shop", claim="data", nodes=["n1"], placement=b"\1"),
            Volume(id=2, path="/secret", namespace="rival", claim="secret", placement=b"\1"),
            Volume(id=3, path="/c", namespace="far", claim="away", placement=b"\2"),
        ],
    }
    return assemble(ClusterState(time=time, **(defaults | fields)), scrapes, kubernetes)


def with_kubernetes(not_ready: Sequence[str] = (), **facts: Any) -> ClusterState:
    """Return a cluster in which rival/secret has a pod on node n2, and shop/typo names a class that does not exist."""
    claims = [
        Claim(namespace=namespace, name=name, phase="Bound", path=path)
        for namespace, name, path in (("shop", "data", "/a"), ("rival", "secret", "/secret"), ("far", "away", "/c"))
    ]
    objects = Kubernetes(
        claims=[*claims, Claim(namespace="shop", name="typo", storage_class="blok", size=10**12)],
        nodes=[Node(name=f"n{n}", ready=f"n{n}" not in not_ready) for n in range(1, 7)],
        pods=[Pod(namespace="rival", name="app", node="n2", phase="Running", claims=["secret"])],
    )
    objects.pods += [Pod(namespace="curve", name=f"host-{n}", node=n, component="volumehost") for n in not_ready]
    return cluster(kubernetes=objects, **facts)


def with_dead_nodes(*nodes: str) -> ClusterState:
    """Return `with_kubernetes` after some of the nodes n2 and n3 have lost their power."""
    state = with_kubernetes(nodes)
    assert state.status is not None
    state.status.health = "degraded"
    for disk in state.disks:
        if disk.node in nodes:
            disk.state = "unstable"
            state.status.reasons.append(Reason(code="chunkserver_unstable", message=f"{disk} is silent", disk=disk.id))
            target = Target(name=f"chunkserver-{disk.node}", component="chunkserver", node=disk.node)
            state.scrapes.append(Scrape(target=target, time=0, error="timeout"))
    if nodes[1:]:
        state.replica_sets[0].available = False
        state.status.reasons.append(Reason(code="copyset_unavailable", message="no quorum", critical=True))
    return state


def replication_metrics(phase: str, age: int) -> str:
    """Return the metrics of a replication with an interval of one minute."""
    return (
        f'curve_replication_info{{replication="orders",role="Primary",phase="{phase}"}} 1\n'
        f'curve_replication_point_age_seconds{{replication="orders"}} {age}\n'
        'curve_replication_interval_seconds{replication="orders"} 60\n'
    )
