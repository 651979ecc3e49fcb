"""Take an etcd snapshot from a member, and read the keys in one without running etcd.

The file is a bbolt database followed by its SHA-256. Its `key` bucket has one entry for each change, ordered by
revision, which holds either a protobuf key-value pair or a tombstone. There is no maintained bbolt library for Python,
so this module implements the little that a reader needs.
"""

import hashlib
import struct
from collections.abc import AsyncGenerator, Iterator
from mmap import mmap

from aetcd import rpc
from google.protobuf.message import DecodeError
from grpc import aio

from curve_storage.coordination.etcd import METADATA, EtcdClient
from curve_storage.errors import Corruption, Unavailable

_TIMEOUT_SECONDS = 1800.0
"""Seconds allowed for transferring a whole snapshot."""
_DIGEST_SIZE = 32
_MAGIC = 0xED0CDAED
_VERSION = 2
# Page header: ID, flags, element count, overflow pages.
_PAGE = struct.Struct("<QHHI")
# Meta page: magic, version, page size, flags, root, sequence, free list, pages, transaction, checksum.
_META = struct.Struct("<IIIIQQQQQQ")
# Branch element: position, key size, child page.
_BRANCH_ELEMENT = struct.Struct("<IIQ")
# Leaf element: flags, position, key size, value size.
_LEAF_ELEMENT = struct.Struct("<IIII")
# Bucket: root page (0 if its only page follows inline), sequence.
_BUCKET = struct.Struct("<QQ")
_BRANCH = 1
_LEAF = 2
_REVISION_KEY_SIZE = 17
"""The size in bytes of a revision key in etcd's bbolt database. The key of a deletion is one byte longer."""
_MAX_TREE_DEPTH = 32

File = bytes | mmap


async def take(client: EtcdClient) -> AsyncGenerator[bytes]:
    """Stream a snapshot of etcd's database in pieces, from a member that has a quorum and all committed data.

    Raises Unavailable.
    """
    # The key does not matter. A linearizable read moves the client to a member that is up to date.
    await client.get(b"snapshot")
    stubs = client.member(client.current)
    call = stubs.maintenance.Snapshot(rpc.SnapshotRequest(), timeout=_TIMEOUT_SECONDS, metadata=METADATA)
    try:
        async for reply in call:
            yield bytes(reply.blob)
    except (aio.AioRpcError, aio.UsageError) as error:
        details = error.details() if isinstance(error, aio.AioRpcError) else error
        raise Unavailable(
            f"failed to take an etcd snapshot: {details}", where=f"etcd {stubs.address}", todo="Retry the backup"
        ) from error
    finally:
        call.cancel()


def read(file: File, prefix: bytes, *, where: str, checksum: bool = True) -> dict[bytes, bytes]:
    """Parse an etcd snapshot file, and return its keys that start with `prefix` with their latest values.

    Pass `checksum=False` for a member's own `db` file, which has no trailing checksum. Raises Corruption.
    """
    try:
        return _pairs(file, prefix, checksum)
    except (ValueError, struct.error, DecodeError) as error:
        reason = str(error) if isinstance(error, ValueError) else "the database pages are damaged"
        raise Corruption(f"not a valid etcd snapshot: {reason}", where=where, todo="Use another backup") from None


def _pairs(file: File, prefix: bytes, checksum: bool) -> dict[bytes, bytes]:
    # A database consists of whole pages, whose size is a multiple of 512 bytes. A remainder is therefore a checksum,
    # and is verified even if none is required.
    if checksum or len(file) % 512:
        _verify(file)
    page_size, root = _newest_meta(file)
    bucket = next((value for key, value in _walk(file, page_size, root * page_size) if key == b"key"), None)
    if bucket is None:
        raise ValueError("the database has no key bucket")
    page = _BUCKET.unpack_from(bucket)[0]
    found: dict[bytes, bytes] = {}
    # A small bucket has no page of its own, and is stored inline after its header.
    revisions = _walk(file, page_size, page * page_size) if page else _walk(bucket, page_size, _BUCKET.size)
    for revision, value in revisions:
        pair = rpc.KeyValue.FromString(value)
        if len(revision) > _REVISION_KEY_SIZE:
            # etcd marks a deletion with an extra byte after the revision.
            found.pop(pair.key, None)
        elif pair.key.startswith(prefix):
            found[pair.key] = pair.value
    return found


def _verify(file: File) -> None:
    if len(file) % 512 != _DIGEST_SIZE:
        raise ValueError("the file does not end with a checksum and may be truncated")
    with memoryview(file) as whole, whole[:-_DIGEST_SIZE] as database:
        if hashlib.sha256(database).digest() != file[-_DIGEST_SIZE:]:
            raise ValueError("the checksum does not match")


def _newest_meta(file: File) -> tuple[int, int]:
    """Return the page size and root page of a bbolt database, from the newer of its two meta pages that is intact."""
    _magic, _version, page_size, *_ = _META.unpack_from(file, _PAGE.size)
    metas = []
    for start in (_PAGE.size, page_size + _PAGE.size):
        magic, version, _, _, root, _, _, pages, transaction, stored = _META.unpack_from(file, start)
        if (magic, version, stored) == (_MAGIC, _VERSION, _fnv(file[start : start + _META.size - 8])):
            metas.append((transaction, root, pages))
    if not metas:
        raise ValueError("the file has no valid bbolt header")
    _, root, pages = max(metas)
    if pages * page_size > len(file):
        raise ValueError("the file is truncated")
    return page_size, root


def _fnv(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash of `data`, which is the checksum of a bbolt meta page."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % (1 << 64)
    return value


def _walk(file: File, page_size: int, start: int, depth: int = 0) -> Iterator[tuple[bytes, bytes]]:
    """Yield, in order, the key-value pairs of the bbolt B+ tree whose root page is at byte offset `start`."""
    _, flags, count, _ = _PAGE.unpack_from(file, start)
    if flags not in (_BRANCH, _LEAF) or depth > _MAX_TREE_DEPTH:
        raise ValueError("the database pages are damaged")
    for number in range(count):
        # Branch and leaf elements have the same size. Their `position` counts from the element itself.
        at = start + _PAGE.size + number * _LEAF_ELEMENT.size
        if flags == _BRANCH:
            _key_position, _key_length, child_page = _BRANCH_ELEMENT.unpack_from(file, at)
            yield from _walk(file, page_size, child_page * page_size, depth + 1)
        else:
            _, position, key_length, value_length = _LEAF_ELEMENT.unpack_from(file, at)
            key_end = at + position + key_length
            yield file[at + position : key_end], file[key_end : key_end + value_length]
