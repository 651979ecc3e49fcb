"""Write many files directly into the database of a partition, which is much faster than creating them."""

import stat
from pathlib import Path

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import directories
from curve_storage.fs.metadata.ops.quotas import get_by_name
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import ROOT_INO, Inode, Slice, SliceObjects
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.directories import CreateInode

DATA = b"0123456789abcdef"
ORPHANS = 100
"""The number of objects that belong to no file."""
FILES_PER_DIRECTORY = 1000
FILES_PER_OBJECT = 10
FILES_PER_SESSION = 100_000


def generate(database: KvStore, filesystem: int, files: int, objects: Path) -> None:
    """Add files to the empty quota directory `large`, and write their objects to the store's directory."""
    checksums = encode_checksums(DATA)
    inline = Slice(0, len(DATA), data=DATA)
    for first in range(0, files, FILES_PER_DIRECTORY):
        partition = Partition(database, filesystem, 0)
        count = min(FILES_PER_DIRECTORY, files - first)
        top = get_by_name(partition, b"large").ino
        parent = directories.create_inode(partition, CreateInode(top, b"%d" % first, stat.S_IFDIR, 0, 0, 0, 1)).inode
        assert parent is not None
        inode = Inode(0, stat.S_IFREG | 0o644, 0, 0, 1, 1, 1, 1, len(DATA), quota_dir=top)
        inode.version = 1
        inode.last_slice_seq = 1
        inode.stored_bytes = len(DATA)
        for number in range(first, first + count):
            inode.ino = partition.allocate_ino(0)
            content = inline
            if not number % FILES_PER_OBJECT:
                stored = SliceObjects(1 + number // FILES_PER_SESSION, number, checksums)
                path = objects / stored.name(inode.ino, 0)
                content = Slice(0, len(DATA), stored)
                if not number % FILES_PER_SESSION:
                    path.parent.mkdir()
                path.write_bytes(DATA)
            partition.put(keys.key(keys.INODE, inode.ino), encode(inode))
            partition.put(keys.key(keys.SLICE, inode.ino, 0, 1), encode(content))
            partition.space_change(top).slice_records += content.record_bytes
            partition.space_change(top).small += len(DATA) if content is inline else 0
            directories.store_entry(partition, parent, b"file-%08x" % (number * 0x9E3779B1 % (1 << 32)), inode.ino)
        parent.entries = count
        partition.charge_quota(parent, count * len(DATA), count)
        partition.space_change(top).live += count * len(DATA)
        database.write(partition.changes())
    for number in range(ORPHANS):
        (objects / SliceObjects(1, files + number).name(ROOT_INO, 0)).write_bytes(DATA)
