"""Decode and encode the values of a Kubernetes Secret."""

import base64
from collections.abc import Mapping

from curve_kube.objects.core import Secret


def data(secret: Secret | None, key: str) -> bytes:
    """Return the decoded value of a key, or empty bytes if the Secret or the key is missing."""
    return secret.value(key) if secret else b""


def encode(values: Mapping[str, bytes]) -> dict[str, str]:
    return {key: base64.b64encode(value).decode() for key, value in values.items()}
