"""Decide what a migration may assume about its *source*, the PVC's present PersistentVolume. This performs no I/O.

Each shortcut is taken only for the kinds of volumes for which it is known to be safe. Any other kind gets no first
pass, must be released by every kubelet, and is never mounted by a temporary pod while the application can start.

The *first pass* is a copy while the application still runs. Its pod reads through an *alias*, a second PersistentVolume
for the same storage.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from curve_kube.objects.core import Node
from curve_kube.objects.storage import CSIDriver, PersistentVolume, VolumeSpec

_SHARED_FILE_DRIVERS = (
    *("nfs.csi.k8s.io", "smb.csi.k8s.io", "cephfs.csi.ceph.com"),
    *("efs.csi.aws.com", "file.csi.azure.com", "fs.csi.curve.io"),
)
"""The ends of the names of CSI drivers whose volumes several nodes can mount, whatever their access modes say."""


@dataclass(frozen=True)
class SourceKind:
    """The properties of a source on which the steps of its migration depend. The defaults are the most careful ones.

    Attributes:
        allows_first_pass: Whether a pod can read the source while the application runs.
        is_unguarded: Whether only the order of the pods keeps two nodes from mounting the source, which would destroy
            its file system. A cancellation then gives it back only when the temporary pods are gone.
        is_tracked: Whether a node's status shows if the source is mounted there. Otherwise its kubelet is asked.
        lacks_node: Whether the source is a path that may have other data, or none, on each node. The copy then runs on
            the application's node, or on one that the user names.
    """

    allows_first_pass: bool = False
    is_unguarded: bool = True
    is_tracked: bool = False
    lacks_node: bool = True


def classify(source: PersistentVolume, driver: CSIDriver | None, nodes: Sequence[Node]) -> SourceKind:
    """Return the kind of a source, given the registration of its CSI driver, if any, and the cluster's nodes."""
    is_unguarded = not (_is_pinned(source, nodes) or _is_safe_on_several_nodes(source, driver))
    return SourceKind(
        # The application could move to another node, while the first pass keeps the source mounted.
        allows_first_pass=not is_unguarded and _can_have_alias(source.spec),
        is_unguarded=is_unguarded,
        is_tracked=driver is not None and driver.spec.attach_required,
        lacks_node=lacks_node(source, nodes),
    )


def can_reach(node: Node, volume: PersistentVolume) -> bool:
    required = volume.spec.node_affinity.required if volume.spec.node_affinity else None
    return required is None or required.matches(node.name, node.metadata.labels)


def lacks_node(volume: PersistentVolume, nodes: Sequence[Node]) -> bool:
    """Return whether a PersistentVolume is a path on a node, but its affinity does not say on which of the `nodes`."""
    return (volume.spec.host_path is not None or volume.spec.local is not None) and not _is_pinned(volume, nodes)


def _is_pinned(volume: PersistentVolume, nodes: Sequence[Node]) -> bool:
    """Return whether the affinity of a PersistentVolume allows at most one of the nodes."""
    return volume.spec.node_affinity is not None and sum(can_reach(each, volume) for each in nodes) <= 1


def _is_safe_on_several_nodes(source: PersistentVolume, driver: CSIDriver | None) -> bool:
    """Return whether it is known that several nodes can share the source, or that Kubernetes lets only one mount it."""
    spec = source.spec
    if spec.host_path is not None or spec.nfs is not None or source.driver.endswith(_SHARED_FILE_DRIVERS):
        return True
    # Anything else can be a device, even a local volume. Without a CSI driver, nothing checks its access modes.
    if spec.csi is None:
        return False
    modes = set(spec.access_modes)
    # Kubernetes enforces ReadWriteOnce by attaching the volume to one node, unless it has a second mode. A driver must
    # then agree to ReadWriteMany. With ReadOnlyMany, the pods may still mount the volume for writing.
    if driver is None or driver.spec.attach_required:
        return modes != {"ReadWriteOnce", "ReadOnlyMany"}
    # Some drivers for iSCSI do without attachment. The kubelet tells a driver only the first of the modes.
    return modes <= {"ReadWriteMany", "ReadOnlyMany"}


def _can_have_alias(spec: VolumeSpec) -> bool:
    """Return whether a second pod on the node can mount the storage through a second PersistentVolume."""
    # The kubelet maps a raw device under the name of its PersistentVolume. A first pass would not shorten the
    # application's stop either, because the last pass always reads the whole device.
    if spec.volume_mode == "Block" or "ReadWriteOncePod" in spec.access_modes:
        return False
    # The kubelet would mount a device once for each PersistentVolume, and refuse to unmount either.
    if spec.local is not None:
        return not spec.local.fs_type and not spec.local.path.startswith("/dev/")
    return any(each is not None for each in (spec.csi, spec.host_path, spec.nfs))
