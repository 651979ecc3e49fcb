"""Derive the key changes of the commands in a metaserver's Raft log, by replaying them on a copy of the replica."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import Corruption, NotFound
from curve_storage.fs.metadata import keys
from curve_storage.fs.metaserver import raft_snapshot, state_machine
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.protocol.wal_format import Change
from curve_storage.units import MiB
from curve_storage.wire.messages import split_group

_RETRY_HINT = "If the metaserver is running, retry, or stop it first"


def decode_changes(data: Path, group: int, scratch: Path) -> Iterator[tuple[int, list[Change]]]:
    """Yield the log index and the key changes of each command of a copyset.

    The replay starts at the first command if the log still has it, and otherwise at the replica's last checkpoint. The
    last commands may be uncommitted. Raises NotFound, Corruption, NewerVersion or OSError.

    Args:
        data: The metaserver's data directory, which is only read.
        scratch: An empty directory with space for a copy of the log and the replica.
    """
    replica, database = data / "copysets" / f"{group:016x}", scratch / raft_snapshot.DATABASE
    where = "{}, copyset {}/{}".format(data, *split_group(group))
    missing = NotFound(
        "the data directory has no such replica",
        where=where,
        todo="Check the copyset with `curve fs show`, and the metaserver's `data` setting",
    )
    if not (replica / raft_snapshot.DATABASE).is_dir() or not any((data / "log").iterdir()):
        raise missing
    shutil.copytree(replica / raft_snapshot.DATABASE, database)
    # Work on a copy, because opening the log can repair and modify it.
    shutil.copytree(data / "log", scratch / "log")
    with ExitStack() as closing:
        shared = SharedLog(RealDisk(scratch / "log"), LogConfig())
        shared.open()
        closing.callback(shared.close)
        if (log := shared.groups.get(group)) is None:
            raise missing
        if log.corrupt:
            raise Corruption(f"the replica's Raft log is corrupt: {log.corrupt}", where=where, todo=_RETRY_HINT)
        cache = shared_cache(32 * MiB)
        if not log.base_index:
            shutil.rmtree(database)
            state_machine.create(database, cache)
        kv_store = KvStore(database, cache)
        closing.callback(kv_store.close)
        applied = int.from_bytes(kv_store.get(keys.APPLIED) or b"")
        if applied < log.base_index:
            raise Corruption(
                "the Raft log does not continue where the replica's database ends", where=where, todo=_RETRY_HINT
            )
        for index in range(applied + 1, log.last_index + 1):
            (entry,) = log.read(index, index, 0)
            if entry.kind == COMMAND and entry.header:
                outcome = state_machine.execute(kv_store, entry.header, memoryview(entry.payload), where)
                gone = dict.fromkeys(key for each in outcome.ranges for key, _ in kv_store.scan(*each, MAX_INT64))
                kv_store.write(outcome.changes, outcome.ranges)
                yield index, list((gone | outcome.changes).items())
