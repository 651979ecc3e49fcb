"""The state of a cluster with two tenants, and a dashboard environment that a test controls."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from curve_storage.clock import ManualClock
from curve_storage.dashboard.backend import (
    Action,
    ActionKind,
    Backend,
    RestoreRun,
    RestoreSource,
    Scope,
    SourceListing,
    User,
)
from curve_storage.diagnosis import kube, model
from curve_storage.errors import CurveError, Unauthenticated
from curve_storage.units import GiB

HOSTILE = """<img src=x onerror=alert(1)>"'&#{{7*7}}`<b>`"""


def two_tenants(suffix: str = "", time: float = 1000.0) -> model.ClusterState:
    """Return a degraded cluster. All that the tenant "shop" must not see contains "secret". Names end in `suffix`."""
    kubernetes = kube.Kubernetes()
    reason = model.Reason(code="chunkserver_offline", message=f"secret reason{suffix}", disk=3)
    state = model.ClusterState(
        time=time,
        status=model.Status(health="degraded", leader="secret-mds", reasons=[reason], copysets=1),
        pools=[model.Pool(id=1, name=f"secret-pool{suffix}", capacity=100 * GiB)],
        disks=[
            model.Disk(id=n, node=f"node{n}{suffix}", zone=f"{n}{suffix}", path="/secret", capacity=100 * GiB)
            for n in (1, 2, 3, 4)
        ],
        replica_sets=[model.ReplicaSet(pool=1, disks=(1, 2, 3), healthy=(1, 2))],
        volumes=[model.Volume(path=f"/secret-without-claim{suffix}", id=8)],
        trash=[model.Volume(path=f"/secret-deleted{suffix}", id=9)],
        filesystems=[model.Filesystem(id=1, name=f"secret-fs{suffix}", mounts=[model.Mount(node="n", path=suffix)])],
        moves=[model.Move(copyset="1/1", scheduler="recover", step="secret step")],
        kubernetes=kubernetes,
    )
    state.disks[2].state = "offline"
    for number, namespace in enumerate(("shop", "secret"), 1):
        name = f"data{suffix}"
        path = f"/csi/{namespace}"
        text = f"{namespace}-text{suffix}"
        volume = model.Volume(path=path, id=number, namespace=namespace, claim=name, size=GiB, pods=[text])
        state.volumes.append(replace(volume, nodes=["node1"], replicas=3, healthy_replicas=2, placement=b"\1"))
        state.volumes[-1].backup_series = namespace
        state.snapshots.append(model.Snapshot(path=path, name=text, created=time))
        state.backups.append(model.Backup(id=text, path=path, name=text, state="failed", error="s3://secret is full"))
        state.backups[-1].series = namespace
        state.backups.append(model.Backup(id="earlier", path=path, name="secret-of-an-earlier-volume", series="other"))
        state.standby_copies.append(model.StandbyCopy(volume_id=number, taken=1, is_failing=True, error="secret site"))
        kubernetes.claims.append(kube.Claim(namespace=namespace, name=name, phase="Bound", path=path))
        kubernetes.claims[-1].schedules = [kube.Schedule(name=text, kind=kube.SNAPSHOT, cron=suffix, error=text)]
        kubernetes.snapshots.append(kube.VolumeSnapshot(namespace=namespace, name=text, claim=name, created=time))
        kubernetes.snapshots[-1].ready = True
        for kind, message in (("PersistentVolumeClaim", text), ("CurveCluster", "secret event")):
            kubernetes.events.append(kube.Event(kind=kind, namespace=namespace, name=name, reason="R", message=message))
        members = [
            kube.DatabaseMember(pod=f"{text}-0", role="primary", ready=True, node="node1", claims=[name]),
            kube.DatabaseMember(pod=f"{text}-1", role="replica", node="node2", lag_bytes=4096, lag_seconds=2.5),
        ]
        kubernetes.databases.append(kube.Database(namespace=namespace, name=text, engine="PostgreSQL", members=members))
        kubernetes.databases[-1].statements = [kube.Statement(text=f"TABLE {text}", calls=4, seconds=2, pod=text)]
    return state


class Environment:
    """Takes the place of Kubernetes. A token is the name of its user, and actions are only recorded."""

    sign_in_command = "kubectl curve dashboard"
    kinds = frozenset(ActionKind)

    def __init__(self, suffix: str = "") -> None:
        self.clock = ManualClock()
        self.state: model.ClusterState | CurveError = two_tenants(suffix)
        self.scopes = {"admin": Scope(cluster=True), "tenant": Scope(namespaces=frozenset({"shop"})), "nobody": Scope()}
        self.done: list[Action] = []
        self.runs: list[RestoreRun] = []
        self.backend = Backend("curve", self.collect, self, self, recovery=self)

    async def collect(self) -> model.ClusterState:
        if isinstance(self.state, CurveError):
            raise self.state
        return replace(self.state, time=self.clock.wall())

    async def authenticate(self, token: str) -> User:
        if token not in self.scopes:
            raise Unauthenticated("the token is not valid")
        return User(token)

    async def find_scope(self, user: User, namespaces: Collection[str]) -> Scope:
        return self.scopes[user.name]

    def format_command(self, action: Action, state: model.ClusterState) -> str:
        return f"the command for {action.target}"

    def get_listing(self) -> SourceListing:
        """Return a backup of each PVC, and three sources of a deleted one."""
        volumes = self.state.volumes if isinstance(self.state, model.ClusterState) else []
        sources = [RestoreSource(each.name, "backup/nightly", 1, GiB) for each in volumes if each.claim]
        for time, reference in enumerate(("backup/old", "trash/new", "retained/replaced")):
            defect = "lacks blocks" if "new" in reference else ""
            sources.append(RestoreSource("shop/secret-deleted", reference, time, GiB, "replaced" in reference, defect))
        return SourceListing(self.clock.wall(), sources)

    async def check(self, user: User, action: Action, state: model.ClusterState) -> Sequence[str]:
        return [f"a warning on {action.source}"] if action.source else []

    async def run(self, user: User, action: Action, state: model.ClusterState) -> None:
        self.done.append(action)
