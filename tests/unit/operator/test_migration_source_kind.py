"""How `kubectl curve migrate` treats each kind of PersistentVolume."""

from collections.abc import Collection
from itertools import product
from typing import NamedTuple

import pytest

from curve_kube.objects.core import OUT_OF_SERVICE
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import CSIDriver, DriverSpec, PersistentVolume
from curve_kubectl.migrate.release import select_nodes
from curve_kubectl.migrate.source_kind import SourceKind, classify
from tests.unit.operator.test_migration_plan import node, on

OTHER_SOURCES = (
    *("awsElasticBlockStore", "azureDisk", "azureFile", "cephfs", "cinder", "fc", "flexVolume", "flocker"),
    *("gcePersistentDisk", "glusterfs", "iscsi", "photonPersistentDisk", "portworxVolume", "quobyte", "rbd"),
    *("scaleIO", "storageos", "vsphereVolume", "sourceOfALaterRelease"),
)
SOURCES = {
    "hostPath": {"hostPath": {"path": "/data"}},
    "nfs": {"nfs": {}},
    # This can also be a link to a device.
    "local path": {"local": {"path": "/mnt/disks/a"}},
    "local device": {"local": {"path": "/dev/sdb"}},
    "local with fsType": {"local": {"path": "/mnt/disks/a", "fsType": "xfs"}},
    "attached": {"csi": {"driver": "driver.longhorn.io"}},
    "unregistered": {"csi": {"driver": "example.com"}},
    "unattached": {"csi": {"driver": "iscsi.csi.k8s.io"}},
    "attached files": {"csi": {"driver": "rook-ceph.cephfs.csi.ceph.com"}},
    "unattached files": {"csi": {"driver": "fs.csi.curve.io"}},
    **{name: {name: {}} for name in OTHER_SOURCES},
}
ATTACH_REQUIRED = {"attached": True, "attached files": True, "unattached": False, "unattached files": False}
"""The sources that have a CSIDriver. Kubernetes attaches the volumes of a CSI driver without one."""
MODE_NAMES = {"RWO": "ReadWriteOnce", "ROX": "ReadOnlyMany", "RWX": "ReadWriteMany", "RWOP": "ReadWriteOncePod"}
MODES = ("RWO", "ROX", "RWX", "RWOP", "RWO ROX", "RWO RWX", "ROX RWX", "RWO ROX RWX")
AFFINITIES = {"none": None, "one": on("a"), "several": on("a", "b")}
RELEASING_NODES = {"none": "abc", "one": "a", "several": "ab"}
"""The nodes that must release a source of any kind, by its affinity."""


class Row(NamedTuple):
    """A group of source volumes, and how a migration is expected to treat them.

    Attributes:
        first_pass: Whether there is one. A raw device and ReadWriteOncePod never have one.
        release: Whether a node's "status" or its "kubelet" must show that it has released the source.
        copy_node: Whether the "scheduler" may choose the node of a copy without a first pass, or it must be "named".
        cancellation: Whether the PVC gets the source back "at once", or "after" the temporary pods have gone.
    """

    sources: Collection[str]
    modes: Collection[str]
    affinities: Collection[str]
    first_pass: bool
    release: str
    copy_node: str
    cancellation: str


LOCAL_DEVICES = ["local device", "local with fsType"]
TABLE = [
    # Only one node can mount these.
    Row(["attached", "attached files"], MODES, ["one"], True, "status", "scheduler", "at once"),
    Row([*LOCAL_DEVICES, *OTHER_SOURCES], MODES, ["one"], False, "kubelet", "scheduler", "at once"),
    Row(SOURCES, MODES, ["one"], True, "kubelet", "scheduler", "at once"),
    # The kubelet mounts no device for these.
    Row(["hostPath"], MODES, AFFINITIES, True, "kubelet", "named", "at once"),
    Row(["nfs", "unattached files"], MODES, AFFINITIES, True, "kubelet", "scheduler", "at once"),
    Row(["attached files"], MODES, AFFINITIES, True, "status", "scheduler", "at once"),
    # Kubernetes attaches these to several nodes, although none of their modes is for several writers.
    Row(["attached"], ["RWO ROX"], AFFINITIES, False, "status", "scheduler", "after"),
    Row(["unregistered"], ["RWO ROX"], AFFINITIES, False, "kubelet", "scheduler", "after"),
    # Either Kubernetes attaches these to one node, or the driver has agreed to several.
    Row(["attached"], MODES, AFFINITIES, True, "status", "scheduler", "at once"),
    Row(["unregistered"], MODES, AFFINITIES, True, "kubelet", "scheduler", "at once"),
    Row(["unattached"], ["ROX", "RWX", "ROX RWX"], AFFINITIES, True, "kubelet", "scheduler", "at once"),
    # Anything else may be a device that several nodes can mount.
    Row(["local path", *LOCAL_DEVICES], MODES, AFFINITIES, False, "kubelet", "named", "after"),
    Row(SOURCES, MODES, AFFINITIES, False, "kubelet", "scheduler", "after"),
]
"""The first row that matches a volume applies."""


@pytest.mark.parametrize("source", SOURCES)
def test_each_kind_of_volume_is_treated_as_the_table_says(source: str) -> None:
    nodes = [node("a"), node("b"), node("c"), node("d", spec={"taints": [{"key": OUT_OF_SERVICE}]})]
    driver = CSIDriver(spec=DriverSpec(attach_required=ATTACH_REQUIRED[source])) if source in ATTACH_REQUIRED else None
    for case in product(MODES, AFFINITIES, ("Filesystem", "Block")):
        modes, affinity, volume_mode = case
        access_modes = [MODE_NAMES[each] for each in modes.split()]
        spec = {"accessModes": access_modes, "nodeAffinity": AFFINITIES[affinity], "volumeMode": volume_mode}
        volume = from_manifest(PersistentVolume, {"spec": spec | SOURCES[source]})
        row = next(
            each for each in TABLE if source in each.sources and modes in each.modes and affinity in each.affinities
        )
        expected = SourceKind(
            allows_first_pass=row.first_pass and volume_mode != "Block" and modes != "RWOP",
            is_unguarded=row.cancellation == "after",
            is_tracked=row.release == "status",
            lacks_node=row.copy_node == "named",
        )
        assert classify(volume, driver, nodes) == expected, case
        assert "".join(each.name for each in select_nodes(nodes, volume)) == RELEASING_NODES[affinity], case
