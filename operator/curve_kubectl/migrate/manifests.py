"""Build the PVCs and the pod of a migration.

A migration copies the *source*, a PVC's present PersistentVolume, to a new one, the *target*. It then creates the PVC
again, bound to the *destination*: normally the target, but an earlier volume if the user goes back or cancels. The
module `plan` chooses these steps.

The pod that copies runs in Curve's namespace, so it reaches the source and the target through two temporary PVCs there.

The *first pass* copies while the application runs, and the *last pass* after it has stopped. During the first pass, the
source must stay with the user's PVC. The pod then reads through the *alias*, a second PersistentVolume for the same
storage. Kubernetes identifies a CSI volume by its handle, so it attaches and stages the two as one, as it does for two
pods with the same PVC.

A `Request` is what the user has asked for, and its `key` is a hash of the PVC's namespace and name. A `Migration` is
the stored record of the work, and its `claim` is the original PVC as `summarize_claim` has returned it.
"""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from curve_kube import claim_record
from curve_kube.claim_record import ClaimRecord
from curve_kube.objects.decoding import convert
from curve_kube.objects.meta import PROVISIONED_BY, Manifest
from curve_kube.objects.storage import PersistentVolume
from curve_kubectl.migrate.state import LIVE_OPTION, TRUST_OPTION, Migration, Request, class_of
from curve_operator import names
from curve_operator.inventory import parse_bytes
from curve_operator.names import MIGRATION_KEY, MIGRATION_SOURCE_KEY, MIGRATION_TARGET_KEY
from curve_storage.telemetry.claims import NO_BACKUP, RESTORE_FROM
from curve_storage.units import MiB, format_quantity

ATTRIBUTES_CLASS = "volumeAttributesClassName"
_CAPABILITIES = ("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "LEASE", "MKNOD", "SETFCAP", "SYS_ADMIN")
"""What root needs to read and reproduce any file. SYS_ADMIN shows the attributes `trusted.*`, and LEASE the writers."""
_NO_PROVISIONER = "csi.curve.io/never-deleted"
_STOP_FILE = "/tmp/stop"
_SAVE_SECONDS = 120
"""How long the pod of the first pass may take to save its state. Without that, the last pass compares all files."""


def summarize_claim(claim: Manifest) -> dict[str, Any]:
    """Return a PVC's record, which its replacement on another volume inherits, together with its UID."""
    return dict(msgspec.to_builtins(claim_record.from_live_claim(claim)), uid=claim["metadata"]["uid"])


def capacity_of(volume: PersistentVolume) -> str:
    return volume.spec.capacity.storage


def _build_claim(metadata: Manifest, migration: Migration, size: str, **spec: Any) -> dict[str, Any]:
    modes = {key: migration.claim["spec"][key] for key in ("accessModes", "volumeMode")}
    spec = modes | {"resources": {"requests": {"storage": size}}} | spec
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


def _binding_fields(volume: PersistentVolume) -> dict[str, str]:
    attributes_class = volume.spec.volume_attributes_class_name
    attributes = {ATTRIBUTES_CLASS: attributes_class} if attributes_class else {}
    return {"volumeName": volume.name, "storageClassName": class_of(volume), **attributes}


def _temporary_metadata(request: Request, name: str) -> dict[str, Any]:
    labels = {names.LABEL_NAME: "curve-migrate", MIGRATION_KEY: request.key}
    annotations = {"kubernetes.io/description": f"Migrates the PVC {request.namespace}/{request.name}"}
    return {"namespace": request.curve_namespace, "name": name, "labels": labels, "annotations": annotations}


def build_final_claim(
    migration: Migration, destination: PersistentVolume, deleted_owners: Collection[str] = ()
) -> dict[str, Any]:
    """Return the manifest of the PVC that replaces the migrated one and binds to the volume `destination`.

    Owners whose UIDs are in `deleted_owners` are omitted, or the garbage collector could delete the PVC at once.
    """
    record = convert(migration.claim, ClaimRecord)
    owners = [each for each in migration.owners if each["uid"] not in deleted_owners]
    record = replace(record, metadata=replace(record.metadata, owner_references=owners))
    size = claim_record.fit_size(migration.size or record.size, capacity_of(destination))
    # None removes the original PVC's VolumeAttributesClass, unless the destination has one to replace it.
    binding = {ATTRIBUTES_CLASS: None, **_binding_fields(destination)}
    return claim_record.build_claim(record, record.metadata.namespace, record.metadata.name, size=size, **binding)


def build_source_claim(request: Request, migration: Migration, source: PersistentVolume) -> dict[str, Any]:
    """Return the temporary PVC that holds the source. The last pass reads through it."""
    metadata = _temporary_metadata(request, migration.source_claim)
    return _build_claim(metadata, migration, capacity_of(source), **_binding_fields(source))


def build_alias_volume(request: Request, migration: Migration, source: Manifest) -> dict[str, Any]:
    """Return the alias of the source. Neither its deletion nor the reclaim policy Delete can delete the data."""
    metadata = _temporary_metadata(request, migration.alias_volume)
    del metadata["namespace"]
    # Only the provisioner that this annotation names may delete the storage, and no such provisioner exists. Without
    # the annotation, the provisioner of the source's CSI driver could delete it.
    metadata["annotations"][PROVISIONED_BY] = _NO_PROVISIONER
    spec = {key: value for key, value in source["spec"].items() if key != ATTRIBUTES_CLASS} | {
        "claimRef": {"namespace": request.curve_namespace, "name": migration.alias_claim},
        "persistentVolumeReclaimPolicy": "Retain",
        "storageClassName": "",
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}


def build_alias_claim(request: Request, migration: Migration, source: PersistentVolume) -> dict[str, Any]:
    """Return the temporary PVC through which the pod reads while the user's PVC still has the source."""
    metadata = _temporary_metadata(request, migration.alias_claim)
    # The source may be expanded after the alias has been created, so this asks only for the original size.
    size = claim_record.fit_size(migration.claim["spec"]["resources"]["requests"]["storage"], capacity_of(source))
    return _build_claim(metadata, migration, size, volumeName=migration.alias_volume, storageClassName="")


def _choose_target_size(migration: Migration, source: PersistentVolume) -> str:
    if not migration.is_enlarged:
        return migration.size or capacity_of(source)
    # The files did not fit into the first target. A quarter more and 64 MiB cover the journal and the metadata of a
    # file system, even if all files are tiny.
    return format_quantity((parse_bytes(capacity_of(source)) * 5 // 4 // MiB + 64) * MiB)


def build_target_claim(request: Request, migration: Migration, source: PersistentVolume) -> dict[str, Any]:
    """Return the temporary PVC for which the new volume is provisioned."""
    spec: dict[str, Any] = {"storageClassName": migration.to_class}
    if migration.attributes_class:
        spec[ATTRIBUTES_CLASS] = migration.attributes_class
    # The pod must write the copy. The volume gets the PVC's own access modes when it is handed to the PVC.
    if migration.claim["spec"]["accessModes"] == ["ReadOnlyMany"]:
        spec["accessModes"] = ["ReadWriteMany"]
    metadata = _temporary_metadata(request, migration.target_claim)
    # With this, the cleanup can check that the source still exists before it discards an unused copy.
    metadata["annotations"][MIGRATION_SOURCE_KEY] = source.name
    # New PVCs can fill themselves from the backups of a former cluster. The target must be empty, so it opts out, and
    # then need not wait until those backups can be listed.
    metadata["annotations"][RESTORE_FROM] = NO_BACKUP
    return _build_claim(metadata, migration, _choose_target_size(migration, source), **spec)


def build_copy_pod(request: Request, migration: Migration, target_name: str) -> dict[str, Any]:
    """Return the manifest of the pod that copies the source to the volume `target_name` and verifies the copy."""
    command = ["python3", "-m", "curve_kubectl.migrate.copier", "/source", "/target", f"--state=.{migration.prefix}"]
    # If the source does not name its node, the pod may run on the wrong one and see an empty directory there.
    # The option makes the copy fail in that case, instead of migrating the PVC to an empty volume.
    if migration.lacks_node and not migration.has_first_pass:
        command.append("--require-files")
    # If the first pass was still running when the application had stopped, it has seen every change. The last pass may
    # then skip the files that it found unchanged.
    if migration.has_watched_stop:
        command.append(TRUST_OPTION)
    claims = {"source": migration.read_claim, "target": migration.target_claim}
    pod = _build_pod(request, migration, migration.pod, command, claims)
    if migration.is_in_first_pass:
        (container,) = pod["spec"]["containers"]
        container["command"] += [LIVE_OPTION, _STOP_FILE]
        # The first pass runs until the stop file exists, which the hook creates when the pod is deleted. SIGTERM would
        # be lost if it arrived while Python is still starting.
        container["lifecycle"] = {"preStop": {"exec": {"command": ["touch", _STOP_FILE]}}}
        pod["spec"]["terminationGracePeriodSeconds"] = _SAVE_SECONDS
    # The pod's success counts only for this volume, and not for one that has replaced it since.
    pod["metadata"]["annotations"][MIGRATION_TARGET_KEY] = target_name
    return pod


def build_binding_pod(request: Request, migration: Migration) -> dict[str, Any]:
    """Return a pod that does nothing, but lets a class with WaitForFirstConsumer provision the new volume.

    The copying pod cannot do this. It erases its target, so it is created only once the volume is known to be new.
    After a first pass, this pod keeps the new volume mounted, which lets the pod of the last pass start sooner.
    """
    command = ["sh", "-c", "trap exit TERM; sleep infinity & wait"] if migration.is_in_first_pass else ["true"]
    pod = _build_pod(request, migration, migration.binding_pod, command, {"target": migration.target_claim})
    if not migration.has_first_pass:
        # The scheduler must choose a node that can reach the source too. Another node may still have the source
        # mounted. The pod therefore lists it, but no container uses it, so the kubelet does not mount it.
        pod["spec"]["volumes"].append(
            {"name": "source", "persistentVolumeClaim": {"claimName": migration.source_claim}}
        )
    return pod


def _build_pod(
    request: Request, migration: Migration, name: str, command: list[str], claims: Mapping[str, str]
) -> dict[str, Any]:
    """Return a pod with each PVC at the path that is its key. It has no `fsGroup`, which would change the owners."""
    container = {
        "name": "copy",
        "image": request.pod_spec["containers"][0]["image"],
        "command": command,
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        "securityContext": {
            "runAsUser": 0,
            "runAsGroup": 0,
            "capabilities": {"drop": ["ALL"], "add": list(_CAPABILITIES)},
            # The source has the SELinux label of the application's pod. containerd relabels it with this level, which
            # every container may use. By default it would choose random categories, and lock out the application.
            "seLinuxOptions": {"type": "spc_t", "level": "s0"},
        },
    }
    if migration.claim["spec"]["volumeMode"] == "Block":
        container["volumeDevices"] = [{"name": each, "devicePath": f"/{each}"} for each in claims]
    else:
        mounts = [{"name": each, "mountPath": f"/{each}", "readOnly": each == "source"} for each in claims]
        container["volumeMounts"] = mounts
    volumes = [{"name": each, "persistentVolumeClaim": {"claimName": claim}} for each, claim in claims.items()]
    spec = {**request.pod_spec, "containers": [container], "volumes": volumes}
    if migration.node:
        # With `nodeName`, the pod would bypass the scheduler, on which a class with WaitForFirstConsumer relies.
        term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [migration.node]}]}
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
        spec |= {"affinity": {"nodeAffinity": required}, "tolerations": [{"operator": "Exists"}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": _temporary_metadata(request, name), "spec": spec}
