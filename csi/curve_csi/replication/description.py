"""Tell the other site which shared PVCs a replication has. This performs no I/O.

A shared PVC travels as backups of its directory. The primary lists these PVCs in the replication's *description*, a
text that the snapshotclone service passes to the standby. Each entry says which cluster has the directory
(`shared.cluster`), and names the *final* backup (`shared.final`) if a demotion has made one after the pods had stopped.
`entry.backup` is the backup from which this site would restore the PVC now.

An entry (`ClaimStatus`) exists even if its PVC does not. Its `manifest` has the PVC's portable fields as JSON. Only a
shared PVC has `shared`, and only a block PVC has `volume`, a CSI volume ID.
"""

from collections.abc import Mapping, Sequence

from pydantic import TypeAdapter, ValidationError

from curve_csi.block import volume_id
from curve_kube.replication import ClaimStatus, SiteStatus
from curve_storage.errors import Corruption
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb

_CLAIMS = TypeAdapter(list[ClaimStatus])


def is_served_here(entry: ClaimStatus, cluster: str) -> bool:
    """Return whether a shared PVC was last served by this cluster, which has made no final backup of it."""
    return entry.shared is not None and entry.shared.cluster == cluster and not entry.shared.final


def encode_shared(claims: Sequence[ClaimStatus], final_backups: Mapping[str, str], cluster: str) -> str:
    """Encode a replication's shared PVCs and their final backups as JSON, from which the other site learns of them."""
    described = []
    for each in claims:
        if each.shared:
            if each.state == "Bound" or is_served_here(each, cluster):
                # Pods can use the PVC here, or last used it here. Files may therefore have changed, and only the backup
                # of the present demotion has them all.
                final = final_backups.get(each.name, "")
            else:
                # No file has changed here, so the newest backup that the other site has made is still final.
                final = each.backup or each.shared.final
            source = each.shared.model_copy(update={"final": final})
            described.append(ClaimStatus(name=each.name, manifest=each.manifest, shared=source))
    return _CLAIMS.dump_json(described, exclude_defaults=True).decode()


def decode_shared(description: str, before: SiteStatus) -> dict[str, ClaimStatus]:
    """Decode the untrusted JSON list of a replication's shared PVCs, and return them by name. Raises Corruption."""
    try:
        # The description is the primary's result of `encode_shared`, which the service passes on. It is empty for a
        # while after a loss of the service's etcd, and the previous round's list is then used.
        found = _CLAIMS.validate_json(description) if description else before.claims
    except ValidationError as error:
        raise Corruption(
            "the other site's list of shared PVCs is invalid", todo="Check who can write to the bucket"
        ) from error
    return {c.name: ClaimStatus(name=c.name, manifest=c.manifest, shared=c.shared) for c in found if c.shared}


def describe_group(
    site: pb.Replication, entries: Sequence[ClaimStatus], final_backups: Mapping[str, str], cluster: str
) -> pb.ApplyRequest:
    """Return the request that tells the service which PVCs the replication (its *group* of volumes) consists of.

    Only a primary sets them, and only until its demotion has begun. Otherwise the request leaves them unchanged.
    `final_backups` has the ID of a demotion's backup for each shared PVC.
    """
    change = pb.ApplyRequest(name=site.name)
    if site.role == site.desired_role == pb.ROLE_PRIMARY:
        change.description = encode_shared(entries, final_backups, cluster)
        for each in entries:
            if each.volume:
                reference = mds.VolumeRef(id=volume_id.parse(each.volume).number)
                change.volumes.add(key=each.name, volume=reference, description=each.manifest)
    return change
