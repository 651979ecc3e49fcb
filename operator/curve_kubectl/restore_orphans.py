"""Find the *orphans*: volumes of PVCs that are alive in Curve, but have no PersistentVolume.

They remain when Kubernetes loses its state or someone removes a PersistentVolume, and may have the newest data of their
PVCs. Only a volume in the trash has a record of its PersistentVolume, so a restore cannot bind an orphan. It reports
the orphan, and refuses to use another source in its place.

A volume's *CSI ID* is the `volumeHandle` of its PersistentVolume. It begins with the version of the format, 1:

    1.CLUSTER.POOL.ID                 a block volume, with its ID in hexadecimal
    1.CLUSTER/FILESYSTEM/DIRECTORY    a shared volume, which is a *quota directory* of a file system
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl.client import Kubectl
from curve_kubectl.restore_inventory import Inventory
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.telemetry import claims


@dataclass(frozen=True)
class LiveVolume:
    """A block volume or a quota directory outside the trash.

    Attributes:
        name: The name of the PersistentVolume that it has had, or is about to get.
        handle: Its CSI ID.
        claim: The PVC that its labels name, as NAMESPACE/NAME, or "".
    """

    name: str
    handle: str
    size: int
    shared: bool
    claim: str


def find(
    kubectl: Kubectl,
    inventory: Inventory,
    drivers: Mapping[str, bool],
    cluster: str,
    *,
    namespace: str,
    known: Collection[str],
    owners: Mapping[str, str],
) -> list[tuple[str, LiveVolume]]:
    """Return the orphans of a namespace, or of all for "", as pairs of a PVC's NAMESPACE/NAME and its volume.

    Raises CurveError.

    Args:
        curve: Runs a `curve` command, and returns its JSON output.
        drivers: For each of Curve's CSI drivers, whether it is the file system driver.
        known: The CSI IDs that were found in the trash or in a PersistentVolume.
        owners: The PVC that snapshots and backups record for the name or the CSI ID of a volume. The driver clears the
            labels of a volume that loses its PVC.
    """
    candidates = [
        (claim, each)
        for each in _list_live(inventory, drivers, cluster)
        if each.handle not in known
        and (claim := each.claim or owners.get(each.name) or owners.get(each.handle))
        and namespace in ("", claim.partition("/")[0])
    ]
    if not candidates:
        return []
    # A volume that is being provisioned is no orphan. It first has only an unbound PVC, and then a PersistentVolume.
    # The PVCs are listed before the PersistentVolumes, so that at least one of the two is seen.
    unbound = [each for each in kubectl.list_optional(PersistentVolumeClaim, "") if not each.spec.volume_name]
    provisioning = {f"pvc-{each.uid}" for each in unbound}
    handles = {each.handle for each in kubectl.list(PersistentVolume) if each.driver in drivers}
    # The handle of a manually created shared PersistentVolume may name no cluster.
    handles |= {f"1.{cluster}{each}" for each in handles if each.startswith("/")}
    return [(claim, each) for claim, each in candidates if each.handle not in handles and each.name not in provisioning]


def _list_live(inventory: Inventory, drivers: Mapping[str, bool], cluster: str) -> Iterator[LiveVolume]:
    has_block_driver = False in drivers.values()
    has_shared_driver = True in drivers.values()
    for row in inventory.volumes.values() if has_block_driver else ():
        # The volume of a standby site gets its PersistentVolume from a promotion.
        if row["directory"] or row["status"] == "deleting" or (row["holder"] or {}).get("kind") == "replication":
            continue
        handle = f"1.{cluster}.{row['pool'] or DEFAULT_POOL}.{int(row['id']):x}"
        claim = row["labels"].get(claims.CLAIM_LABEL, "")
        # The path normally ends with the name of the PersistentVolume. The label is preferred, because a volume that is
        # being copied gets its labels while it still has a temporary path.
        name = (claim and row["labels"].get(claims.PERSISTENT_VOLUME_LABEL)) or row["path"].rpartition("/")[2]
        yield LiveVolume(name, handle, row["size"], shared=False, claim=claim)
    for name in inventory.filesystems if has_shared_driver else ():
        for row in inventory.list_directories(name).values():
            handle = f"1.{cluster}/{name}/{row['name']}"
            yield LiveVolume(row["name"], handle, row["max_bytes"], shared=True, claim=row["claim"])
