"""Parse a cluster resource into `ClusterSettings`, resolving deprecated field names and collecting notes and errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from curve_operator import names
from curve_operator.api.cluster_spec import ClusterSpec
from curve_operator.components import chunkserver, dashboard, etcd, mds, metaserver, snapshotclone
from curve_operator.model.settings import ClusterSettings
from curve_operator.model.spec_reader import DEFAULT_DATA_DIR, SpecReader
from curve_storage.errors import InvalidArgument

_EARLIER_IMAGE = re.compile(r"(^|/)(opencurvedocker|curve2operator|curve)/curve[bf]s:")

M = TypeVar("M", bound=BaseModel)


def parse_cluster(resource: Mapping[str, Any], *, default_image: str) -> ClusterSettings:
    """Parse a CurveCluster or Curvefs. Invalid combinations of fields are returned in `ClusterSettings.problems`.

    Raises:
        InvalidArgument: The spec does not match the schema.
    """
    metadata = resource["metadata"]
    kind = resource.get("kind", names.KIND)
    given = resource.get("spec") or {}
    spec = validated(ClusterSpec, {"metaserver": {}, **given} if kind == names.CURVEFS_KIND else given, kind, metadata)
    return _ClusterReader(spec, default_image, f"{metadata['namespace']}_{metadata['name']}").settings(kind, metadata)


def validated(model: type[M], spec: Mapping[str, Any], kind: str, metadata: Mapping[str, Any]) -> M:
    """Validate a spec against its model.

    Raises:
        InvalidArgument: The spec is invalid. The message names the first invalid field.
    """
    try:
        return model.model_validate(spec)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"])
        raise InvalidArgument(
            f"spec.{field}: {first['msg']}",
            where=f"{kind} {metadata['namespace']}/{metadata['name']}",
            todo="Correct the field with kubectl edit or kubectl apply",
        ) from error


class _ClusterReader(SpecReader):
    """A reader for the cluster-wide fields, which delegates the other sections to the components."""

    def __init__(self, spec: ClusterSpec, default_image: str, subdirectory: str) -> None:
        super().__init__(spec, subdirectory)
        self.default_image = default_image

    def settings(self, kind: str, metadata: Mapping[str, Any]) -> ClusterSettings:
        spec = self.spec
        annotations = metadata.get("annotations") or {}
        wipe = (spec.cleanup_confirm or "").lower() == "confirm"
        version = spec.curve_version
        settings = ClusterSettings(
            name=metadata["name"],
            namespace=metadata["namespace"],
            uid=metadata["uid"],
            generation=metadata.get("generation", 0),
            image=self._image(),
            pull_policy=spec.image_pull_policy or (version and version.image_pull_policy) or "IfNotPresent",
            pull_secrets=tuple(spec.image_pull_secrets or ()),
            nodes=tuple(dict.fromkeys(spec.nodes or ())),
            data_dir=self._data_dir(),
            tls=spec.tls.enabled,
            shared_certificate=spec.tls.shared_certificate,
            log_level=spec.log_level,
            confirm_deletion=wipe or annotations.get(names.ANNOTATION_CONFIRM) == metadata["name"],
            wipe_data=wipe,
            paused=names.is_paused(annotations),
            etcd=etcd.parse_spec(self, annotations),
            mds=mds.parse_spec(self),
            storage=(
                storage := chunkserver.disabled_settings(self)
                if kind == names.CURVEFS_KIND
                else chunkserver.parse_spec(self)
            ),
            metaserver=metaserver.parse_spec(self, storage),
            snapshotclone=snapshotclone.parse_spec(self, has_volumes=storage.enabled),
            dashboard=dashboard.parse_spec(self),
            backup=spec.etcd.backup,
            kind=kind,
        )
        self._note_unused_fields(storage=storage.enabled)
        if len(settings.name) > names.MAX_CLUSTER_NAME:
            self.problems.append(
                f"the cluster's name has {len(settings.name)} characters: use at most {names.MAX_CLUSTER_NAME}"
            )
        return replace(settings, notes=tuple(dict.fromkeys(self.notes)), problems=tuple(dict.fromkeys(self.problems)))

    def _image(self) -> str:
        if self.spec.image:
            return self.spec.image
        older = self.spec.curve_version.image if self.spec.curve_version else None
        if older and _EARLIER_IMAGE.search(older):
            self.notes.append(
                f"curveVersion.image {older} is an image of the earlier C++ daemons, so {self.default_image} is used "
                "instead. Set spec.image to choose another image"
            )
            return self.default_image
        return older or self.default_image

    def _data_dir(self) -> str:
        spec = self.spec
        chosen = self.resolve_alias(
            "dataDir", spec.data_dir, ("hostDataDir", spec.host_data_dir), ("dataDirHostPath", spec.data_dir_host_path)
        )
        return (chosen or DEFAULT_DATA_DIR).rstrip("/") or "/"

    def _note_unused_fields(self, *, storage: bool) -> None:
        """Add a note for each field of the earlier operator that is accepted but has no effect."""
        spec = self.spec
        if spec.monitor and spec.monitor.enable:
            self.notes.append("monitor.enable is ignored: scrape the daemons with the charts' PodMonitors")
        if spec.curve_version:
            self.notes.append(
                "daemons use the pod network, not the host network as with the earlier operator: clients outside "
                "Kubernetes cannot reach the MDS at a node's address"
            )
        if spec.log_dir or spec.log_dir_host_path:
            self.notes.append("logDir is not used: daemons log to standard error, read them with kubectl logs")
        if spec.copysets and not storage:
            self.notes.append("copysets is not used: set the total number of copysets in metaserver.pool.copysets")
        devices = [*(spec.storage.devices or ())]
        if any(device.mount_path for device in devices):
            self.notes.append("devices[].mountPath is not used: the disk is mounted inside its pod only")
