"""docs/development/guarantees.md lists every structure that Curve stores, each with an existing corruption test."""

import ast
import re

from testkit.docs.documents import ROOT

SOURCES = [path.parent for path in ROOT.glob("*/curve_*/__init__.py")]
WRITES = re.compile(
    r"write_atomic\(|mirrored_file\.save\(|O_CREAT|open\([^)]*\"[wax]b?\"|\.write_text\(|\.write_bytes\(|os\.pwrite"
    r"|_client\.(txn|put|put_operation)\(|Rdict\("
)

WRITERS: dict[str, set[str]] = {
    "curve_storage/replica_server/disk/address_book.py": {"`addresses.json`"},
    "curve_storage/replica_server/disk/lost_members.py": {"`lost.json`"},
    "curve_storage/block/chunkserver/copyset/change_index.py": {"Change index (`changes`)"},
    "curve_storage/block/chunkserver/copyset/registry.py": {"Checkpoint (`meta`)"},
    "curve_storage/block/chunkserver/disk/chunk_file.py": {"Block of a chunk", "Header and checksum table of a chunk"},
    "curve_storage/block/chunkserver/disk/payload_write.py": {"Block of a chunk"},
    "curve_storage/block/chunkserver/copyset/state_machine.py": {"Checkpoint (`meta`)"},
    "curve_storage/replica_server/copysets.py": {"Marker `damaged` of a replica"},
    "curve_storage/replica_server/disk/identity.py": {"`identity`"},
    "curve_storage/replica_server/disk/metadata_version.py": {"`metadata.json`"},
    "curve_storage/replica_server/disk/failure_record.py": {"`failure.json`"},
    "curve_storage/block/chunkserver/disk/file_pool.py": {"Preallocated chunk file"},
    "curve_storage/block/chunkserver/disk/free_files.py": {"Preallocated chunk file"},
    "curve_storage/replica_server/snapshot_install.py": {"Replica that is being received"},
    "curve_storage/consensus/wal/disk.py": {
        "WAL record, hard state and segment header",
        "Newest WAL segment",
        "Free WAL segment",
    },
    "curve_storage/consensus/wal/direct_io.py": {"WAL record, hard state and segment header"},
    "curve_storage/consensus/host/incarnation.py": {"`incarnation`"},
    "curve_storage/coordination/fenced_store.py": {"MDS record in etcd"},
    "curve_storage/volumehost/state.py": {"`state.json` of a volume"},
    "curve_storage/volumehost/machine_id.py": {"`machine.json`"},
    "curve_storage/volumehost/fs/mount_state.py": {"`state.json` of a mount"},
    "curve_storage/fs/client/data/staging.py": {"Staged write"},
    "curve_storage/fs/client/local_locks.py": {"Local locks of a file"},
    "curve_storage/fs/client/write_behind/journal.py": {"Journal of a mount"},
    "curve_storage/fs/admin/dump.py": {"Dump of a file system"},
    "curve_storage/fs/client/cache/cached_file.py": {
        "Cached file",
        "Cached file of an earlier mount",
    },
    "curve_storage/objectstore/directory.py": {"Object"},
    "curve_storage/fs/metaserver/kv_store.py": {"Database of a metaserver replica"},
    "curve_operator/disk_setup/main.py": {"Disk marker `.curve-cluster`"},
}
NOTHING_TO_LOSE = {
    "curve_storage/block/chunkserver/disk/free_space.py": "a file that only occupies space",
    "curve_storage/block/chunkserver/disk/pool_size.py": "a damaged size is calculated again, and keeps every file",
    "curve_storage/mds/state/standby.py": "a random marker; a damaged one makes the standby load the records again",
    "curve_storage/fs/client/handles.py": "which files are open, as long as they are",
    "curve_storage/client/node_certificate.py": "one that is damaged is asked for anew",
    "curve_storage/system/atomic_file.py": "only how files are written",
    "curve_storage/replica_server/disk/health.py": "a file that tries whether there is space",
    "curve_storage/coordination/election.py": "lives as long as a lease, made anew by each candidate",
    "curve_storage/volumehost/supervisor/process_handle.py": "a log for people",
    "curve_storage/volumehost/fs/mount.py": "an empty mark: the MDS has yet to hear that a mount has ended",
    "curve_storage/volumehost/keeper.py": "an empty lock",
    "curve_storage/volumehost/owner.py": "a copy of the MDS addresses; if it is damaged, the error says to delete it",
    "curve_storage/volumehost/active_lock.py": "empty locks",
    "curve_storage/volumehost/worker/memory_protection.py": "a setting of the kernel",
    "curve_storage/volumehost/worker/saved_requests.py": "unacknowledged requests, kept only during a handover",
    "curve_storage/system/syscalls.py": "only wraps system calls",
    "curve_storage/snapshotclone/export/output_file.py": "a copy of a backup for the user, which Curve never reads",
    "curve_kubectl/probe.py": "temporary files for measurements",
    "curve_kubectl/migrate/contents.py": "the files of a user, which it reads back and compares with their originals",
    "curve_operator/disk_setup/survey.py": "a termination message; if it is damaged, the survey is repeated",
    "curve_storage/wire/token.py": "a copy of the keyring that the administrator keeps",
    "curve_storage/startup/tls_mode.py": "a setting; if it is damaged, connections are encrypted",
    "curve_operator/clients/mds.py": "certificates, from the API server at each start",
}


def rows() -> dict[str, list[str]]:
    """Return the detection, repair and tests that the page lists for each structure."""
    text = (ROOT / "docs" / "development" / "guarantees.md").read_text()
    section = text.partition("## Corruption of stored data")[2].partition("\n## ")[0]
    entries = re.findall(r"^\*\*(.+)\*\*\n\n- Detection: (.+)\n- Repair: (.+)\n- Test: (.+)$", section, re.M)
    return {structure: details for structure, *details in entries}


def writers() -> set[str]:
    found = set()
    for package in SOURCES:
        for path in package.rglob("*.py"):
            name = str(path.relative_to(package.parent))
            if not name.startswith(("curve_storage/cli/", "curve_storage/playground/")) and WRITES.search(
                path.read_text()
            ):
                found.add(name)
    return found


def test_every_stored_structure_is_documented() -> None:
    assert writers() == WRITERS.keys() | NOTHING_TO_LOSE.keys(), "say here what the module writes, and in the table"
    assert rows().keys() == set().union(*WRITERS.values())


def test_every_stored_structure_names_an_existing_corruption_test() -> None:
    for structure, (found_by, _healed_from, shown_by) in rows().items():
        assert found_by, structure
        tests = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", shown_by)
        assert tests and len(tests) == shown_by.count("`") // 2, f"{structure}: {shown_by}"
        for file, name in tests:
            tree = ast.parse((ROOT / file).read_text())
            functions = {node.name for node in tree.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
            assert name in functions, f"{structure}: {file} has no {name}"
