"""Parse a cluster resource into `ClusterSettings`, collecting notes and problems.

A *note* only informs the user. A *problem* is an error in the spec, during which the operator only renews certificates.
"""

import json
from dataclasses import replace

from pydantic import BaseModel, ValidationError

from curve_kube.objects.custom import LAST_APPLIED, CustomResource
from curve_operator import names
from curve_operator.api.cluster_spec import ClusterSpec, Credentials, EarlierData
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_operator.components import chunkserver, dashboard, etcd, mds, metaserver, snapshotclone
from curve_operator.model.earlier_data import EarlierDataChoice
from curve_operator.model.replacement import CredentialSettings
from curve_operator.model.settings import ClusterSettings
from curve_operator.model.spec_reader import SpecReader
from curve_storage.errors import InvalidArgument
from curve_storage.model.feature_level import LEVEL
from curve_storage.startup.tls_mode import TlsMode


def parse_cluster(resource: CustomResource, *, default_image: str) -> ClusterSettings:
    """Parse a CurveCluster. Invalid combinations of fields are returned in `ClusterSettings.problems`.

    Raises:
        InvalidArgument: The spec does not match the schema.
    """
    spec = validated(ClusterSpec, resource)
    status = read_status(ClusterStatus, resource.status)
    reader = SpecReader(spec, f"{resource.namespace}_{resource.name}")
    # After a rollback, the operator must not replace running daemons with ones that the cluster would reject.
    if (level := status.feature_level) > LEVEL:
        reader.problems.append(
            f"the cluster is at feature level {level}, but this operator supports only up to level {LEVEL}, so it "
            "leaves the daemons unchanged: upgrade Curve again"
        )
    report_pruned_fields(reader, ClusterSpec, resource, is_deployed=bool(status.cluster_id))
    annotations = resource.metadata.annotations
    wipe = spec.cleanup_confirm == "Confirm"
    credentials = spec.credentials or Credentials()
    settings = ClusterSettings(
        name=resource.name,
        namespace=resource.namespace,
        uid=resource.uid,
        generation=resource.metadata.generation,
        image=spec.image or default_image,
        pull_policy=spec.image_pull_policy or "IfNotPresent",
        pull_secrets=tuple(spec.image_pull_secrets or ()),
        nodes=tuple(dict.fromkeys(spec.nodes or ())),
        data_dir=reader.data_dir,
        tls_mode=TlsMode(spec.tls.mode),
        log_level=spec.log_level,
        confirm_deletion=wipe or annotations.get(names.ANNOTATION_CONFIRM) == resource.name,
        wipe_data=wipe,
        paused=names.is_paused(annotations),
        etcd=etcd.parse_spec(reader, annotations),
        mds=mds.parse_spec(reader),
        storage=(storage := chunkserver.parse_spec(reader)),
        metaserver=metaserver.parse_spec(reader, storage),
        snapshotclone=snapshotclone.parse_spec(reader),
        dashboard=dashboard.parse_spec(reader),
        credentials=CredentialSettings(credentials.generation, frozenset(credentials.compromised_nodes or ())),
        earlier_data=_parse_earlier_data(reader, status.cluster_id),
        secret_suffix=status.secret_suffix,
    )
    if len(settings.name) > names.MAX_CLUSTER_NAME:
        reader.problems.append(
            f"the cluster's name has {len(settings.name)} characters: use at most {names.MAX_CLUSTER_NAME}"
        )
    return replace(settings, notes=tuple(dict.fromkeys(reader.notes)), problems=tuple(dict.fromkeys(reader.problems)))


def _parse_earlier_data(reader: SpecReader, cluster_id: str) -> EarlierDataChoice:
    given = reader.spec.earlier_data or EarlierData()
    choice = EarlierDataChoice(given.adopt or "", tuple(sorted(set(given.erase or ()))))
    if choice.adopt in choice.erase:
        reader.problems.append(f"earlierData names cluster {choice.adopt} in both adopt and erase: remove one of them")
    # The new cluster would get the ID that is to be erased, so a later installation would erase its data too.
    if (reader.spec.mds.config or {}).get("cluster_id", "").strip("'\" ") in choice.erase:
        reader.problems.append("earlierData.erase has the ID in mds.config.cluster_id: give the new cluster another ID")
    # The choice was added to a running cluster, or an etcd that is external or on PVCs has kept the ID.
    if cluster_id in choice.erase:
        reader.problems.append(
            f"earlierData.erase has this cluster's own ID {cluster_id}, so a later installation would erase its data: "
            "remove the ID"
        )
    return choice


def report_pruned_fields(
    reader: SpecReader, model: type[BaseModel], resource: CustomResource, *, is_deployed: bool
) -> None:
    """Report to `reader` each unknown field that the API server dropped from the manifest of a resource.

    The API server rejects unknown fields only in a server-side apply, or if the client asks for strict validation. Any
    other client-side apply succeeds, but leaves the complete manifest in an annotation.

    Such a field is a problem until the resource is deployed, because it may be meant for a setting that cannot change
    later. From then on it is only a note, because the annotation may be stale and must not stop repairs.
    """
    try:
        applied = json.loads(resource.metadata.annotations[LAST_APPLIED])["spec"]
    except KeyError, TypeError, ValueError:
        return
    # An unknown field that was stored is from the CRD of a newer version, and must not prevent a rollback.
    pruned = _unknown_fields(model, applied) - _unknown_fields(model, resource.spec)
    messages = reader.notes if is_deployed else reader.problems
    messages += [
        f'unknown field "spec.{field}" in the applied manifest: correct or remove it, and apply the manifest again'
        for field in sorted(pruned)
    ]


def _unknown_fields(model: type[BaseModel], spec: object) -> set[str]:
    try:
        model.model_validate(spec, extra="forbid", by_name=False, by_alias=True)
    except ValidationError as error:
        return {".".join(map(str, each["loc"])) for each in error.errors() if each["type"] == "extra_forbidden"}
    return set()


def validated[M: BaseModel](model: type[M], resource: CustomResource) -> M:
    """Validate a resource's spec against its model.

    Raises:
        InvalidArgument: The spec is invalid. The message names the first invalid field.
    """
    try:
        return model.model_validate(resource.spec)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"])
        raise InvalidArgument(
            f"spec.{field}: {first['msg']}",
            where=f"{resource.resource.kind} {resource.namespace}/{resource.name}",
            todo="Correct the field with kubectl edit or kubectl apply",
        ) from error
