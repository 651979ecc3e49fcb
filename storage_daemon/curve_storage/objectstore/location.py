"""Parse and open the location of a store: `s3://bucket[/path]`, `curve://host:port` or an absolute path."""

from collections.abc import Mapping
from pathlib import Path

from curve_storage.errors import InvalidArgument
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.wire.channel import split_address

_S3 = "s3://"
_SERVER = "curve://"


def server_of(location: str) -> str | None:
    """Return host:port if the location names an object server, and None otherwise."""
    return location.removeprefix(_SERVER) if location.startswith(_SERVER) else None


def check(location: str) -> None:
    """Raise InvalidArgument if the location is malformed."""
    bucket = location.removeprefix(_S3).partition("/")[0]
    if (server := server_of(location)) and "/" not in server:
        split_address(server)
    elif not location.startswith("/") and not (location.startswith(_S3) and bucket):
        raise InvalidArgument(
            f"{location!r} is not a valid object store location",
            todo="Use s3://BUCKET, s3://BUCKET/PATH, curve://HOST:PORT, or the absolute path of a directory",
        )


def open_store(location: str, prefix: str, options: Mapping[str, str]) -> DirectoryListingStore:
    """Return a client for the part of an S3 or directory store below `prefix`, without contacting the store.

    `options` are the S3 options (see `s3_options`). Raises InvalidArgument or Unavailable.
    """
    check(location)
    if server_of(location):
        raise InvalidArgument("an object server can be accessed only with a file system's token", where=location)
    if not location.startswith(_S3):
        return DirectoryStore(Path(location) / prefix)
    # The S3 library is large, and most programs never need it.
    from curve_storage.objectstore.s3 import S3Store

    bucket, _, path = location.removeprefix(_S3).partition("/")
    return S3Store(bucket, f"{path.strip('/')}/{prefix}".strip("/"), options)
