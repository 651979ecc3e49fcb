"""Validate the request fields that both drivers share: required fields, volume names and page tokens."""

import base64
import hashlib
import re
from collections.abc import Mapping, Sequence

from curve_storage.errors import Aborted, InvalidArgument

MAX_ID_LENGTH = 128
"""The maximum length of a volume ID in bytes, from the CSI specification."""
RESERVED_PREFIX = "csi.storage.k8s.io/"
"""The prefix of StorageClass parameters that are reserved for the CSI sidecars."""
ATTRIBUTES_CLASS = "VolumeAttributesClass parameters"
"""The name in error messages for a request's mutable parameters."""
_KUBERNETES_ATTRIBUTES = (RESERVED_PREFIX, "storage.kubernetes.io/")
"""Prefixes of the volume attributes that the kubelet and the provisioner add."""
_PLAIN_NAME = re.compile(r"^[a-z0-9]([a-z0-9-]{0,98}[a-z0-9])?$")


def require(value: str, name: str) -> str:
    """Return the value of a required field. Raises InvalidArgument if it is empty."""
    if not value:
        raise InvalidArgument(
            f"the required request field {name} is empty",
            where=name,
            todo="The container orchestrator must set this field",
        )
    return value


def refuse_unknown_attributes(attributes: Mapping[str, str], known: Sequence[str]) -> None:
    """Raise InvalidArgument for a volume attribute that is neither known nor added by Kubernetes.

    An attribute such as subDir is meant to restrict access, so ignoring it would expose data.
    """
    for key in sorted(attributes):
        if key not in known and not key.startswith(_KUBERNETES_ATTRIBUTES):
            raise InvalidArgument(
                f"cannot mount the volume: the attribute {key!r} is not supported",
                where="volumeAttributes",
                todo=f"Create the PersistentVolume without it. Supported attributes: {', '.join(known)}",
            )


def plain_name(name: str, max_length: int = 100) -> str:
    """Convert the name in a CreateVolume request (1 to 128 Unicode characters) into one that is safe in paths.

    A DNS-like label of at most `max_length` characters is returned unchanged. Any other name becomes 42 characters
    derived from its SHA-256 hash. Raises InvalidArgument.
    """
    if not name:
        raise InvalidArgument("the volume name is empty", where="name", todo="Pass a name of 1 to 128 characters")
    if len(name) > 128:
        raise InvalidArgument("the volume name is too long", where="name", todo="Use at most 128 characters")
    if _PLAIN_NAME.match(name) and len(name) <= max_length:
        return name
    return f"h.{hashlib.sha256(name.encode()).hexdigest()[:40]}"


def refuse_other_cluster(parameters: Mapping[str, str], cluster: str) -> None:
    """Raise InvalidArgument if the parameter `clusterID` is set and is not the ID of this cluster."""
    named = parameters.get("clusterID", cluster)
    if named != cluster:
        raise InvalidArgument(
            f"parameter clusterID is {named}, but this driver serves cluster {cluster}",
            where="StorageClass parameters",
            todo="Set the provisioner to the driver of that cluster, or correct clusterID",
        )


def page_token(last: str) -> str:
    """Encode the key of a page's last entry as a token. An empty key means that no page follows."""
    return base64.urlsafe_b64encode(last.encode()).decode()


def page_start(limit: int, token: str, prefix: str) -> str:
    """Decode a page token into the key after which the page starts, or an empty string for the first page.

    Raises:
        InvalidArgument: `limit` is negative.
        Aborted: The token does not decode to a key that starts with `prefix`.
    """
    if limit < 0:
        raise InvalidArgument("max_entries is negative", where="max_entries", todo="Pass 0 or more")
    try:
        after = base64.urlsafe_b64decode(token.encode()).decode()
    except ValueError:
        after = ""
    if token and not after.startswith(prefix):
        raise Aborted(
            "the page token was not issued by this driver", where="starting_token", todo="Start again without a token"
        )
    return after
