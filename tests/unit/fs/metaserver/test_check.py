"""Test the consistency check against injected damage, and the export and import of partitions."""

import errno
import stat
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.fs.admin import dump, dump_importer
from curve_storage.fs.metadata import consistency, keys, traversal
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.metaserver import exports
from curve_storage.fs.protocol.model import FIRST_POSITION, ROOT_INO, QuotaDirectory, QuotaUsage, Slice, SliceObjects
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.directories import Link, ListDirectory, Lookup, Remove
from curve_storage.fs.protocol.requests.gc import CollectGarbage, GetGcWork
from curve_storage.fs.protocol.requests.partitions import ExportPage, FormatPartition, ImportPage
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory
from curve_storage.fs.protocol.requests.slices import Write

TREE, FOLDER, FILE, BELOW, REMOVED = range(2, 7)
key = keys.key


@pytest.fixture
def filled(replica: Any) -> Any:
    replica.do(CreateQuotaDirectory(b"tree", 0o777, 1, 0, 0))
    replica.make(b"folder", stat.S_IFDIR, TREE)
    replica.make(b"file", parent=FOLDER)
    replica.make(b"below", stat.S_IFDIR, FOLDER)
    replica.make(b"removed")
    replica.do(Remove(ROOT_INO, b"removed", False, 1))
    replica.do(Link(FILE, TREE, b"link", 1))
    replica.do(Write(FILE, [Slice(0, 100, SliceObjects(1, 1, bytes(4)))], 1))
    replica.do(SetXattr(FILE, b"user.x", b"y", 1))
    return replica


def view(replica: Any) -> Partition:
    return Partition(replica.machine.kv_store, 1, 0)


def inode(node: int, **fields: int) -> Any:
    return lambda p: {key(keys.INODE, node): encode(replace(p.inode(node), **fields))}


def without(*gone: bytes) -> Any:
    return lambda p: dict.fromkeys(found for start in gone for found, _ in p.scan_prefix(start))


DAMAGE = {
    "records 3 links, but has 2": inode(FILE, links=3),
    "records 2 links, but has 3": inode(FOLDER, links=2),
    "records 9 entries, but has 2": inode(FOLDER, entries=9),
    "records inode 1 as its parent": inode(BELOW, parent=ROOT_INO),
    "does not lead to the root": inode(FOLDER, parent=BELOW),
    "charged to quota directory 0": inode(FILE, quota_dir=0),
    "slice 1 of chunk 0 is invalid": inode(FILE, last_slice_seq=0),
    "listing position of the entry": inode(FOLDER, next_position=FIRST_POSITION),
    "is not an existing directory": inode(FOLDER, mode=stat.S_IFREG),
    "refers to inode 4, which is missing": without(key(keys.INODE, FILE)),
    "is missing, but its key": without(key(keys.INODE, FILE)),
    "missing from the listing index": without(key(keys.POSITION, FOLDER)),
    "which is not an entry of the directory": without(key(keys.ENTRY, FOLDER)),
    "records 2 links, but has 0": without(key(keys.ENTRY, FOLDER), key(keys.POSITION, FOLDER)),
    "records 100 bytes in slices, but has 0": without(keys.SLICE),
    "extended attribute names": without(keys.XATTR),
    "is not queued for removal": without(keys.UNLINKED),
    "is queued for removal": without(key(keys.INODE, REMOVED)),
    "record of the quota directory is missing": without(keys.QUOTA_DIR),
    "the root directory is missing": without(key(keys.INODE, ROOT_INO)),
    "unreadable": lambda p: {key(keys.INODE, FILE): b"\xc1"},
    "will be assigned again": lambda p: {keys.STATE: encode(replace(p.state, ino_counter=3))},
    "the file system records 1 bytes": lambda p: {keys.STATE: encode(replace(p.state, usage=QuotaUsage(1, 5)))},
    "the quota directory records 100 bytes in 3": lambda p: {
        key(keys.QUOTA_DIR, TREE): encode(QuotaDirectory(TREE, b"tree", QuotaUsage(100, 3)))
    },
    "has no entry in the root": lambda p: {
        key(keys.QUOTA_DIR, TREE): encode(QuotaDirectory(TREE, b"other", QuotaUsage(100, 4)))
    },
}


@pytest.mark.parametrize("said", DAMAGE)
def test_consistency_check_finds_injected_damage(filled: Any, said: str) -> None:
    assert not list(consistency.find_problems(view(filled)))
    filled.machine.kv_store.write({keys.prefix(1, 0) + key: value for key, value in DAMAGE[said](view(filled)).items()})
    found = list(consistency.find_problems(view(filled)))
    assert any(said in what for _, what in found), found
    traversal.find_paths(view(filled), {node for node, _ in found})


def test_inode_numbers_are_resolved_to_paths(filled: Any) -> None:
    assert traversal.find_paths(view(filled), {ROOT_INO, BELOW, REMOVED}) == {
        ROOT_INO: b"/",
        BELOW: b"/tree/folder/below",
    }


def test_partly_deleted_quota_directory_is_not_reported_as_damage(filled: Any) -> None:
    filled.do(DeleteQuotaDirectory(TREE, 1))
    while filled.ask(GetGcWork()).inodes_due:
        assert not list(consistency.find_problems(view(filled)))
        filled.do(CollectGarbage())


def test_export_is_consistent_snapshot_of_one_file_system(filled: Any) -> None:
    for number in range(5):
        node = filled.make(b"large%d" % number)
        filled.do(SetXattr(node, b"user.large", bytes(60_000), 1))
    filled.do(FormatPartition(1, 60), filesystem=2)
    before = [(key[8:], value) for key, value in filled.everything() if key.startswith(keys.prefix(1, 0))]
    pairs = filled.ask(ExportPage(7)).pairs
    assert len(pairs) < len(before)
    filled.do(SetXattr(node, b"user.large", None, 1))
    while page := filled.ask(ExportPage(7, pairs[-1][0])).pairs:
        assert filled.ask(ExportPage(7, pairs[-1][0])).pairs == page
        pairs += page
    assert pairs == before
    for now in (0.0, exports.IDLE_TIMEOUT):
        filled.machine.exports.expire(now)
    assert filled.ask(ExportPage(7, b"i")).errno == errno.ESTALE


def test_format_1_dump_is_imported_atomically_and_only_once(replicas: Any) -> None:
    target = replicas()
    with dump.temporary_store() as engine:
        (partition,) = dump.read(Path(__file__).with_name("format-1.dump"), engine)
        assert not list(consistency.find_problems(partition))
        (page,) = dump_importer._iter_pages(partition)
        page[-1] = keys.STATE, encode(replace(partition.state, last_lease_id=4, leases={4: InodeLease(9, 0)}))
    assert target.do(ImportPage(1, [(key(keys.INODE, 9), b"no inode")])).errno == errno.EINVAL
    assert not target.do(ImportPage(1, page[:-1])).errno
    assert target.do(ImportPage(2, page)).errno == target.do(FormatPartition(1, 60)).errno == errno.EEXIST
    assert not target.do(ImportPage(1, page[-1:])).errno
    assert (view(target).state.last_lease_id, view(target).state.leases) == (4, {})
    directory = target.ask(Lookup(ROOT_INO, b"folder")).inode.ino
    assert not target.do(Remove(directory, b"file", False, 1)).errno
    assert not target.do(ImportPage(1, page)).errno and not target.ask(ListDirectory(directory, 0, 9)).entries
    assert not list(consistency.find_problems(view(target)))
