"""Decode and encode the values of a Kubernetes Secret."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any


def data(secret: Mapping[str, Any] | None, key: str) -> bytes:
    """Return the decoded value of a key, or empty bytes if it is missing or not valid base64."""
    text = ((secret or {}).get("data") or {}).get(key) or ""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def encode(values: Mapping[str, bytes]) -> dict[str, str]:
    return {key: base64.b64encode(value).decode() for key, value in values.items()}
