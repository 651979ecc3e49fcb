"""Fixtures for a metaserver replica with its real storage engine, to which tests apply commands directly."""

import itertools
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import CurveError
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.metaserver.kv_store import shared_cache
from curve_storage.fs.metaserver.replica_store import MetadataReplicaFactory
from curve_storage.fs.metaserver.state_machine import ReplicaContext
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.base import Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, Query, decode_reply, reply_type
from curve_storage.fs.protocol.requests.compaction import ForgetChangedChunks, ListChangedChunks
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.partitions import FormatPartition
from curve_storage.fs.protocol.requests.privileged import AdminCommand
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.units import MiB

KEEP = 60


class Replica:
    """A replica without Raft. `wall` is the leader's wall-clock time in seconds."""

    def __init__(self, machines: MetadataReplicaFactory, path: Path) -> None:
        self.machines = machines
        self.path = path
        machines.create(path, 1)
        self.machine = machines.load(path, 1)
        self.wall = 1000.0
        self._numbers = itertools.count(1)

    def apply(self, head: RequestHeader, command: Command) -> Any:
        """Apply a command and return its reply, or the CurveError that it produced."""
        header = state_machine.encode_header(head.pack(), self.wall)
        result = self.machine.apply(self.machine.applied + 1, 1, header, memoryview(encode(command)))
        if isinstance(result, CurveError):
            return result
        reply = decode_reply(command, result.result)
        assert encode(reply) == result.result, "the reply has a field that the command's reply type lacks"
        return reply

    def do(self, command: Command, session: int = 1, filesystem: int = 1) -> Reply:
        number = next(self._numbers)
        session = 0 if isinstance(command, AdminCommand) else session
        reply = self.apply(RequestHeader(1, filesystem, 0, session, 1, number, number), command)
        if isinstance(reply, CurveError):
            raise reply
        return reply

    def ask(self, query: Query, filesystem: int = 1) -> Reply:
        reply = self.machine.query(RequestHeader(1, filesystem, 0), query)
        assert type(reply) is reply_type(query)
        return reply

    def make(self, name: bytes, mode: int = stat.S_IFREG | 0o644, parent: int = ROOT_INO) -> int:
        return self.do(CreateInode(parent, name, mode, 0, 0, 0, 1)).inode.ino

    def wait(self, seconds: int, session: int = 99) -> None:
        """Advance the partition's clock by sending heartbeats from another session."""
        for _ in range(seconds):
            self.wall += 1
            self.do(RenewSession(), session)

    def forget_changed_chunks(self) -> None:
        """Empty the list of changed chunks, as the maintenance worker does for deleted files."""
        while chunks := self.ask(ListChangedChunks()).chunks:
            self.do(ForgetChangedChunks(chunks))

    def everything(self) -> list[tuple[bytes, bytes]]:
        return self.machine.kv_store.scan(b"", b"\xff", 1 << 30)


@pytest.fixture
def replicas(tmp_path: Path) -> Iterator[Any]:
    """Return a factory for empty replicas."""
    with ThreadPoolExecutor(1) as io:
        machines = MetadataReplicaFactory(ReplicaContext(shared_cache(MiB), io))
        numbers = itertools.count(1)
        yield lambda: Replica(machines, tmp_path / f"{next(numbers):016x}")
    machines.close()


@pytest.fixture
def replica(replicas: Any) -> Replica:
    """Return a replica in which file system 1 is formatted."""
    made: Replica = replicas()
    made.do(FormatPartition(1, KEEP))
    return made
