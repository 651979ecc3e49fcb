"""Parse a `CurveFilesystem` resource into `FilesystemSettings`.

Without S3, the resource provides its own object stores, each behind a Service. The first has the number 0. The Service
of an additional store has the same name followed by a dash and the store's number.
"""

import re
from dataclasses import dataclass, replace
from typing import Any

from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveFilesystem
from curve_operator import names
from curve_operator.api.cluster_spec import ClusterSpec
from curve_operator.api.filesystem import S3, FilesystemSpec, FilesystemStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.cluster.parse_spec import report_pruned_fields, validated
from curve_operator.kube.secrets import data
from curve_operator.model.spec_reader import SpecReader
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.units import GiB, parse_size

PORT = 6900
HTTP_PORT = 6901
CREDENTIALS = {"access_key_id": "AWS_ACCESS_KEY_ID", "secret_access_key": "AWS_SECRET_ACCESS_KEY"}
"""The key in the credentials Secret for each object store option."""


@dataclass(frozen=True)
class FilesystemSettings:
    """The desired state of a file system.

    Attributes:
        config: Extra keys for the object server's configuration file.
        confirmed: Whether the administrator has confirmed that a deletion may lose data.
        problems: Errors in the spec.
        notes: Informational messages about the spec.
    """

    name: str
    namespace: str
    spec: FilesystemSpec
    config: dict[str, Any]
    confirmed: bool
    paused: bool
    problems: tuple[str, ...]
    notes: tuple[str, ...] = ()

    @property
    def service(self) -> str:
        """The host:port of the object servers' Service."""
        return f"{names.store_name(self.name)}.{self.namespace}.svc:{PORT}"

    @property
    def store(self) -> str:
        """The URL of the object store, as recorded in the MDS."""
        return f"curve://{self.service}" if self.spec.s3 is None else bucket_location(self.spec.s3)

    def for_added_store(self, number: int) -> FilesystemSettings:
        """Return a copy of these settings for planning the volume and the pods of the additional store `number`."""
        return replace(self, name=names.added_store(self.name, number))

    def store_number(self, location: str) -> int | None:
        """Return the number of the store at this location, or None if this resource does not provide it."""
        if location == self.store:
            return 0
        # Take the number from the end of the Service's name, and accept it only if it yields exactly this location.
        match = re.match(r"curve://[^.]+-([0-9]+)\.", location)
        return int(match[1]) if match and self.for_added_store(int(match[1])).store == location else None

    def store_reached_by(self, location: str) -> int | None:
        """Return the number of this file system's object store that a URL may refer to, or None if there is none.

        This finds other file systems that keep their data in one of these stores. An administrator may have written
        their URLs by hand, so unlike `store_number`, it accepts every DNS name of the store's Service, with or without
        the namespace and the domain.
        """
        host = rf"{names.store_name(self.name)}(?:-([1-9][0-9]*))?(?:\.{self.namespace}(?:\.svc[^:]*)?)?"
        match = re.match(rf"curve://{host}(?:[:/]|$)", location.lower())
        return int(match[1] or 0) if match else None

    @property
    def pool(self) -> str:
        """The pool in which the volumes of new stores are created."""
        return self.spec.object_server.pool or DEFAULT_POOL

    @property
    def max_volume_size(self) -> int:
        """The size in bytes up to which the object servers extend their volume, rounded down to whole GiB."""
        return parse_size(self.spec.object_server.max_size) // GiB * GiB

    @property
    def limits(self) -> tuple[int, int]:
        """The quota as (bytes, inodes), where the inodes include the root directory. Zero means unlimited."""
        quota = self.spec.quota
        return (parse_size(quota.size or 0), quota.files + 1 if quota.files else 0) if quota else (0, 0)

    def options(self, secret: Secret | None, s3: S3 | None = None) -> dict[str, str]:
        """Return the object store options, with the credentials from the Secret that `s3.secretRef` names.

        `s3` defaults to `spec.s3`.

        Raises:
            NotFound: The Secret does not exist.
            InvalidArgument: The Secret lacks a required key.
        """
        field = "spec.s3" if s3 is None else "spec.tiering.s3"
        s3 = s3 or self.spec.s3
        if s3 is None:
            return {}
        found = {key: value for key, value in (("endpoint", s3.endpoint), ("region", s3.region)) if value}
        found |= s3.connection_options()
        if s3.secret_ref is None:
            return found
        where = f"Secret {self.namespace}/{s3.secret_ref.name}"
        todo = f"Create it with the keys {' and '.join(CREDENTIALS.values())}, or correct {field}.secretRef"
        if secret is None:
            raise NotFound("the S3 credentials Secret does not exist", where=where, todo=todo)
        for option, key in CREDENTIALS.items():
            found[option] = data(secret, key).decode(errors="replace").strip()
            if not found[option]:
                raise InvalidArgument(f"the S3 credentials Secret has no {key}", where=where, todo=todo)
        if token := data(secret, "AWS_SESSION_TOKEN").decode(errors="replace").strip():
            found["session_token"] = token
        return found


def bucket_location(s3: S3) -> str:
    """Return the URL of an object store in S3, as recorded in the MDS."""
    return f"s3://{s3.bucket}/{(s3.path or '').strip('/')}".rstrip("/")


def parse_filesystem(resource: CurveFilesystem) -> FilesystemSettings:
    """Parse the resource.

    Raises:
        InvalidArgument: The spec does not match the schema.
    """
    annotations = resource.metadata.annotations
    spec = validated(FilesystemSpec, resource)
    status = read_status(FilesystemStatus, resource.status)
    # The reader only parses `config` and collects messages here, so it needs no real cluster spec.
    reader = SpecReader(ClusterSpec(), "")
    report_pruned_fields(reader, FilesystemSpec, resource, is_deployed=bool(status.cluster_id))
    return FilesystemSettings(
        name=resource.name,
        namespace=resource.namespace,
        spec=spec,
        config=reader.config("objectServer", spec.object_server.config),
        confirmed=annotations.get(names.ANNOTATION_CONFIRM) == resource.name,
        paused=names.is_paused(annotations),
        problems=tuple(reader.problems),
        notes=tuple(reader.notes),
    )
