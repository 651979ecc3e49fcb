"""How a store is named: `s3://bucket[/path]`, or a directory by its absolute path."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from curve_storage.errors import InvalidArgument
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.directory import DirectoryStore

_S3 = "s3://"


def check(location: str) -> None:
    """Raises InvalidArgument."""
    bucket = location.removeprefix(_S3).partition("/")[0]
    if not location.startswith("/") and not (location.startswith(_S3) and bucket):
        raise InvalidArgument(
            f"{location!r} names no store", todo="Say s3://BUCKET, s3://BUCKET/PATH, or a directory's absolute path"
        )


def open_store(location: str, prefix: str, options: Mapping[str, str]) -> ObjectStore:
    """The part of it below `prefix`; nothing is sent yet. options: see `S3Store`. Raises InvalidArgument,
    Unavailable."""
    check(location)
    if not location.startswith(_S3):
        return DirectoryStore(Path(location) / prefix)
    from curve_storage.objectstore.s3 import S3Store  # large, and most programs never need it

    bucket, _, path = location.removeprefix(_S3).partition("/")
    return S3Store(bucket, f"{path.strip('/')}/{prefix}".lstrip("/"), options)
