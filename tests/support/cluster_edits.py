"""The expected result of changing each spec field of a healthy CurveCluster or CurveFilesystem.

Each change is either rejected by the API server or safe. A unit test checks that every field has an entry, and an
integration test checks the entries against a real API server.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

BASE: dict[str, Any] = {
    "storage": {
        "nodes": [{"name": "n0", "zone": "a"}, {"name": "n1"}, {"name": "n2"}],
        "directories": [{"path": "/d0", "size": "4Gi"}],
    }
}
CLAIM_SET = {"name": "ssd", "storageClassName": "fast", "size": "100Gi"}


@dataclass(frozen=True)
class Edit:
    """A change to one field of the `BASE` spec.

    Attributes:
        value: The new value. A list is replaced as a whole.
        refused: Part of the expected rejection message, or "" if the change is accepted.
        why: The reason why an accepted change is safe.
        revert_refused: Part of the rejection message for undoing an accepted change, or "" if that is accepted too.
    """

    field: str
    value: Any
    refused: str = ""
    why: str = ""
    revert_refused: str = ""

    @property
    def base(self) -> dict[str, Any]:
        """The spec before the edit."""
        if self.field == "backup":
            return {**BASE, "encryption": {"secretName": "keys"}}
        if self.field.startswith("storage.volumeClaimSets"):
            return {"nodes": ["n0", "n1", "n2"], "storage": {"volumeClaimSets": [CLAIM_SET]}}
        if self.field.startswith("metaserver.volumeClaimSets"):
            return {**BASE, "metaserver": {"volumeClaimSets": [CLAIM_SET]}}
        return {**BASE, "metaserver": {}} if self.field.startswith("metaserver.") else BASE

    def applied(self) -> dict[str, Any]:
        """Return the spec after the edit."""
        path = self.field.split("[")[0].split(".")

        def put(node: dict[str, Any], parts: list[str]) -> dict[str, Any]:
            inner = put(node.get(parts[0], {}), parts[1:]) if parts[1:] else self.value
            return {**node, parts[0]: inner}

        return put(self.base, path)


def _safe(why: str, **fields: Any) -> Iterator[Edit]:
    for name, value in fields.items():
        yield Edit(name.replace("__", "."), value, why=why)


ROLLED = "rolled out one failure domain at a time, stopping at the first daemon that does not become ready"
MORE = "added disks are prepared; removed disks keep running because they still hold data"
ONCE = "read only when the pool is created"
PROBLEM = "the operator reports that it conflicts with the rest of the spec and changes nothing"
SAME_POOL = "the same as none; the operator refuses to move an existing disk to another pool"
DEFAULT_SCHEDULE = {
    "enabled": False,
    "schedule": "@weekly",
    "timeZone": "Europe/Berlin",
    "keep": 3,
    "keepDeletedDays": 9,
}
PLACEMENT = {
    "nodeSelector": {"disk": "yes"},
    "tolerations": [{"operator": "Exists"}],
    "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []},
    "priorityClassName": "high",
}
ONE_NODE: dict[str, Any] = {"name": "n0", "zone": "a"}

BACKUP = "the snapshotclone service restarts, and existing backups are kept"
S3_CONNECTION = {
    "caBundle": "pem",
    "addressingStyle": "virtual",
    "proxy": "http://proxy",
    "serverSideEncryption": "aws:kms",
    "kmsKeyId": "key",
    "timeoutSeconds": 60,
}
TO_S3 = S3_CONNECTION | {
    "bucket": "b",
    "path": "p",
    "endpoint": "http://s3",
    "region": "r",
    "secretRef": {"name": "keys"},
}

EDITS = (
    *_safe(
        ROLLED,
        image="curve:2",
        imagePullPolicy="Always",
        imagePullSecrets=["s", {"name": "t"}],
        logLevel="debug",
        placement=PLACEMENT,
        etcd__resources={"requests": {"cpu": "1"}},
        etcd__placement=PLACEMENT,
        etcd__image="etcd:2",
        etcd__config={"snapshot-count": "5000"},
        mds__resources={"requests": {"cpu": "1"}},
        mds__placement=PLACEMENT,
        mds__config={"heartbeat.offline_after": "900"},
        mds__httpPort=7001,
        storage__resources={"requests": {"cpu": "1"}},
        storage__placement=PLACEMENT,
        storage__config={"open_chunks": "99"},
        storage__httpPort=8301,
        storage__rebuildBytesPerSecond="300Mi",
        metaserver__resources={"requests": {"cpu": "1"}},
        metaserver__placement=PLACEMENT,
        metaserver__config={"cache_size": "1Gi"},
        metaserver__httpPort=6811,
    ),
    *_safe("chunkservers report their address at every start, as they do after a change of their pod's",
           storage__port=8300),
    Edit("storage.processesPerDisk", 2, why="the processes share the disk's space", revert_refused="cannot decrease"),
    *_safe("the worker has no state", metaserver__worker__resources={"requests": {"cpu": "1"}},
           metaserver__worker__placement=PLACEMENT, metaserver__worker__config={"log_level": "debug"},
           metaserver__worker__serviceAccountName="default"),
    *_safe("no daemon depends on the dashboard", dashboard__enabled=True, dashboard__actions__enabled=True,
           dashboard__resources={"requests": {"cpu": "1"}}, dashboard__placement=PLACEMENT),
    *_safe("the credentials are replaced in phases that the pods confirm", credentials__generation=1,
           credentials__compromisedNodes=["n9"]),
    *_safe("metaservers report their address at every start", metaserver__port=6810),
    *_safe("new metaservers follow it; those that are no longer wanted run until they are drained",
           metaserver__count=5, metaserver__nodes=["n0"], metaserver__directory="/srv/meta"),
    *(Edit(f"metaserver.pool.{key}", 2, "metaserver.pool cannot change") for key in ("replicas", "zones", "copysets")),
    Edit("metaserver.config", {"data": "/data/other"}, "metaserver.config: a metaserver's name"),
    *_safe("the first MDS stays, and names the leader to those who know fewer or more", mds__count=1),
    *_safe("members of etcd move one by one", nodes=["n0"]),
    *_safe(MORE, storage__nodeSelector={"disk": "yes"}),
    Edit("storage.nodes[].name", [{"name": "n1"}], why=MORE),
    Edit("storage.nodes[].zone", [{"name": "n0", "zone": "b"}], why="a node keeps its first zone"),
    *(
        Edit(f"storage.{where}devices[].{key}", [{**ONE_NODE, "devices": value}] if where else value, why=why)
        for where in ("", "nodes[].")
        for key, value, why in (
            ("name", [{"name": "vdc"}], MORE),
            ("percentage", [{"name": "vdc", "percentage": 50}], ROLLED),
            ("pool", [{"name": "vdc", "percentage": 50, "pool": "default"}], SAME_POOL),
        )
    ),
    *(
        Edit(f"storage.{where}directories[].{key}", [{**ONE_NODE, "directories": value}] if where else value, why=why)
        for where in ("", "nodes[].")
        for key, value, why in (
            ("path", [{"path": "/d1", "size": "4Gi"}], MORE),
            ("size", [{"path": "/d0", "size": "8Gi"}], ROLLED),
            ("percentage", [{"path": "/d0", "percentage": 50}], ROLLED),
            ("pool", [{"path": "/d0", "percentage": 50, "pool": "default"}], SAME_POOL),
        )
    ),
    *(
        Edit(f"{section}.volumeClaimSets[].{key}", [{**CLAIM_SET, key: value}], refused, why)
        for section in ("storage", "metaserver")
        for key, value, refused, why in (
            ("name", "other", "", MORE),
            ("count", 4, "", MORE),
            ("zones", ["a", "b", "c"], "", MORE),
            ("percentage", 50, "", ROLLED),
            ("pool", "default", "", SAME_POOL),
            ("size", "1Ti", "of a volume claim set cannot change", ""),
            ("storageClassName", "slow", "of a volume claim set cannot change", ""),
        )
        if section == "storage" or key not in ("percentage", "pool")
    ),
    *_safe("a disk with this cluster's own label is never cleared", storage__wipeDevices=True),
    Edit("storage.pools[].scatterWidth", [{"name": "default", "scatterWidth": 5}], why=ONCE),
    *_safe(PROBLEM, etcd__tlsSecretName="s"),
    *_safe("read only before the first daemon is created", earlierData__adopt="c-1", earlierData__erase=["c-2"]),
    *_safe("read when the cluster is deleted", cleanupConfirm="Confirm"),
    *_safe("the service keeps no data in its pods, and its tasks resume",
           snapShotClone={"count": 2, "port": 1}),
    *(Edit("etcd.count", count, why="members join and leave one by one") for count in (1, 5)),
    Edit("etcd.replaceAfter", 20, why="no member is removed unless the others have a majority"),
    Edit("etcd.endpoints", ["a:2379"], "cannot move between its own etcd"),
    Edit("etcd.endpoints", [], why="the same as none"),
    Edit("encryption", {"secretName": "keys"}, why=f"the MDS and {BACKUP}"),
    Edit(
        "backup",
        {"metadata": {"intervalSeconds": 600, "keep": 3}, "defaultSchedule": DEFAULT_SCHEDULE, "s3": TO_S3}
        | {"restoreFrom": {"clusterId": "former", "at": "2027-01-31T12:00Z"}},
        why=BACKUP,
    ),
    Edit("etcd.volumeClaim.size", "8Gi", "etcd.volumeClaim cannot change"),
    Edit("etcd.volumeClaim.storageClassName", "fast", "etcd.volumeClaim cannot change"),
    Edit("etcd.peerPort", 2390, "etcd.peerPort cannot change"),
    Edit("etcd.clientPort", 2389, "etcd.clientPort cannot change"),
    Edit("etcd.config", {"listen-peer-urls": "http://0.0.0.0:1"}, "etcd.config: flags"),
    Edit("etcd.config", {"--Initial_Cluster_Token": "x"}, "etcd.config: flags"),
    Edit("etcd.config", {"initial-cluster-state": "existing"}, why=PROBLEM),
    Edit("mds.port", 6800, "mds.port cannot change"),
    Edit("mds.config", {"listen": "0.0.0.0:1"}, "mds.config: the name, addresses"),
    Edit("mds.config", {"etcd.prefix": "/other/"}, "mds.config: the name, addresses"),
    Edit("storage.config", {"data": "/data/other"}, "storage.config: a chunkserver's name"),
    Edit("storage.pools[].name", [{"name": "default"}], why="the disks of a removed pool run until it is deleted"),
    *(
        Edit(f"storage.pools[].{key}", [{"name": "default", key: 1}], "cannot change after the pool is created")
        for key in ("replicas", "zones", "copysets")
    ),
    Edit("storage.pools[].local", [{"name": "default"}, {"name": "local", "local": True}], why="it has no disks yet"),
    Edit("tls.mode", "AuthenticateOnly", why="running processes read it, and close the connections that it affects"),
    Edit("dataDir", "/srv/curve", "the data directory cannot change"),
    Edit("dataDir", "/var/lib/curve", why="what it is when none is given"),
)  # fmt: skip

_S3 = {"bucket": "b", "endpoint": "http://one", "secretRef": {"name": "a"}}
FILESYSTEM_EDITS: dict[str, tuple[Any, Any, str]] = {
    "clusterName": ({}, {"clusterName": "other"}, "clusterName cannot change"),
    "encrypted": ({}, {"encrypted": True}, "encrypted cannot change"),
    "not-encrypted": ({"encrypted": True}, {}, "encrypted cannot change"),
    "to-s3": ({}, {"s3": _S3}, "cannot move between"),
    "from-s3": ({"s3": _S3}, {}, "cannot move between"),
    "s3.bucket": ({"s3": _S3}, {"s3": {**_S3, "bucket": "c"}}, "the data is stored there"),
    "s3.path": ({"s3": _S3}, {"s3": {**_S3, "path": "below"}}, "the data is stored there"),
    "s3.endpoint": ({"s3": _S3}, {"s3": {**_S3, "endpoint": "http://two"}}, ""),
    **{f"s3.{key}": ({"s3": _S3}, {"s3": {**_S3, key: value}}, "") for key, value in S3_CONNECTION.items()},
    "s3.region": ({"s3": _S3}, {"s3": {**_S3, "region": "north"}}, ""),
    "s3.secretRef": ({"s3": _S3}, {"s3": {**_S3, "secretRef": {"name": "b"}}}, ""),
    "objectServer.config.volume": ({}, {"objectServer": {"config": {"volume.path": "/a"}}}, "Remove those keys"),
    "objectServer.config.data": ({}, {"objectServer": {"config": {"data": "/tmp"}}}, "Remove those keys"),
    "objectServer.config": ({}, {"objectServer": {"config": {"log_level": "debug"}}}, ""),
    "objectServer.resources": ({}, {"objectServer": {"resources": {"requests": {"cpu": "1"}}}}, ""),
    "objectServer.placement": ({}, {"objectServer": {"placement": PLACEMENT}}, ""),
    "objectServer.pool": ({}, {"objectServer": {"pool": "hdd"}}, ""),
    "objectServer.size": ({}, {"objectServer": {"size": "1Ti"}}, ""),
    "objectServer.maxSize": ({}, {"objectServer": {"maxSize": "1Ti"}}, ""),
    "objectServer.stores": ({"objectServer": {"stores": 3}}, {"objectServer": {"stores": 2}}, ""),
    "stores-with-s3": ({"s3": _S3}, {"s3": _S3, "objectServer": {"stores": 2}}, "stores must be 1"),
    "objectServer.allocationUnit": ({}, {"objectServer": {"allocationUnit": "64Ki"}}, ""),
    "tiering.afterDays": ({"tiering": {"s3": _S3}}, {"tiering": {"s3": _S3, "afterDays": 7}}, ""),
    "tiering.s3": ({"tiering": {"s3": _S3}}, {"tiering": {"s3": {**_S3, "bucket": "c"}}}, "the data is stored there"),
    "metadataPartitions": ({}, {"metadataPartitions": 2}, ""),
    "quota.size": ({}, {"quota": {"size": "500Gi"}}, ""),
    "quota.files": ({}, {"quota": {"files": 10**10}}, ""),
}
"""For each CurveFilesystem field: the old spec, the new spec, and part of the rejection message ("" if accepted)."""
