"""All copysets of this disk: loading at start, creating and removing by order of the MDS, trash.

    copysets/<group>             a replica, <group> = 16 hex digits
    copysets/<group>.incoming    a snapshot being received
    copysets/<group>.ready, .old the two halves of installing one
    copysets/<group>/damaged     marks a replica that must not serve again
    trash/<group>.<seconds>      removed replicas, whose space is reused after a while

A replica whose directory or log is damaged is never given an empty state under the same membership: it would vote as
if it had forgotten what it promised. It stays out of service, is reported as corrupt, and the MDS replaces it.
What a newer version has written is not damaged: it stays as it is, and its replica votes but applies nothing.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from curve_storage.consensus.api import ConsensusHost, Membership, StateMachine
from curve_storage.consensus.multiraft.version_halt import Sealed
from curve_storage.errors import Corruption, NewerVersion
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, OLD, READY, complete
from curve_storage.system.atomic_file import TEMPORARY, fsync_directory, write_atomic
from curve_storage.telemetry import logs

DAMAGED = "damaged"
_LONG_AGO = 1_000_000
"""Seconds since 1970. What has a smaller number in its name nobody wants back: it was on its way to the pool when the
process ended."""
_ATTEMPTS = 8
_PAUSE = 0.25
"""Seconds: the space of a deleted file is not free at once."""

log = logs.get("copysets")


MachineT = TypeVar("MachineT", bound=StateMachine)


class Machines(Protocol[MachineT]):
    """How the state machines of one kind are kept in directories."""

    def create(self, path: Path, group: int) -> None:
        """An empty one, durably; its name too. Raises OSError."""
        ...

    def load(self, path: Path, group: int) -> MachineT:
        """As its last checkpoint left it. Raises Corruption, NewerVersion, OSError."""
        ...

    async def end(self, machine: MachineT, take_away: Callable[[], None]) -> None:
        """Its replica is removed: `take_away` moves the directory, while nothing else touches that. Raises what it
        raises."""
        ...

    def discard(self, path: Path) -> None:
        """Gives back the space of a directory, whole or not. Absent is fine. Raises OSError."""
        ...


class Copysets(Generic[MachineT]):
    def __init__(self, data: Path, machines: Machines[MachineT], *, trash_retention: float) -> None:
        self.root = data / "copysets"
        self.trash = data / "trash"
        self._machines = machines
        self._retention = trash_retention
        self.by_group: dict[int, MachineT] = {}
        self.damaged: dict[int, str] = {}
        self.sealed: set[int] = set()
        """Those whose files a newer version has written."""
        self._removing: set[int] = set()
        self._thrown: dict[str, float] = {}
        """What is in the trash, and since when this process knows it."""
        self.root.mkdir(parents=True, exist_ok=True)
        self.trash.mkdir(parents=True, exist_ok=True)

    def path(self, group: int) -> Path:
        return self.root / f"{group:016x}"

    async def load(self, host: ConsensusHost) -> None:
        """Brings every replica the log knows to life. Raises OSError."""
        await self._with_room(self._finish_installs)
        known = set(host.known_groups())
        for group in sorted(known):
            path = self.path(group)
            try:
                _refuse_marked(path)
                self.by_group[group] = machine = self._machines.load(path, group)
            except Corruption as error:
                await self._damage(group, str(error), host)
                continue
            except NewerVersion as error:
                log.error("the replica applies nothing until a newer version runs", group=group, what=str(error))
                self.sealed.add(group)
                host.add_group(group, Sealed(error))
                continue
            host.add_group(group, machine)
        for directory in sorted(self.root.iterdir()):
            named = _group_of(directory)
            if named is None:
                log.error(
                    "not a replica's directory, left alone", path=str(directory),
                    todo="Keep it if a newer version has run here. A replica that is missing is rebuilt from its peers",
                )  # fmt: skip
                continue
            group = named
            if group in known:
                continue
            if all(name.endswith(TEMPORARY) for name in os.listdir(directory)):
                self._machines.discard(directory)  # a creation that did not get to its first checkpoint
                continue
            try:
                _refuse_marked(directory)
                index = self._machines.load(directory, group).durable_index()
            except Corruption as error:
                await self._damage(group, str(error), None)
                continue
            except NewerVersion as error:
                log.error("a directory of a newer version, left alone", path=str(directory), what=str(error))
                self.sealed.add(group)
                continue
            if index:
                await self._damage(group, "the log knows nothing of it", None)
            else:
                self._machines.discard(directory)  # a creation that did not get to the log

    async def _damage(self, group: int, reason: str, host: ConsensusHost | None) -> None:
        """Out of service for good, durably; the shared log need not keep its entries any longer."""
        self.damaged[group] = reason
        try:
            await self._with_room(lambda: _mark(self.path(group), reason))
        except OSError as error:
            if error.errno not in NO_SPACE:  # else only the reason is lost: what the log does not know never serves
                raise
        log.error("replica damaged, to be rebuilt from its peers", group=group, reason=reason)
        if host is not None:
            await host.remove_group(group)

    async def _with_room(self, step: Callable[[], None]) -> None:
        """A repeatable step of the start: one replica's want of a few blocks must not keep all others down. Raises
        OSError."""
        for _ in range(_ATTEMPTS):
            try:
                return step()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            self._make_room()
            await asyncio.sleep(_PAUSE)
        return step()

    def _make_room(self) -> None:
        """For kinds that hold space which they can do without. Raises OSError."""

    def _finish_installs(self) -> None:
        for directory in sorted(self.root.iterdir()):
            base, _, suffix = directory.name.partition(".")
            if suffix and f".{suffix}" == READY:
                complete(self.root / base)
        for directory in sorted(self.root.iterdir()):
            _, _, suffix = directory.name.partition(".")
            if f".{suffix}" in (INCOMING, OLD):
                self._machines.discard(directory)

    def create(self, group: int, membership: Membership, host: ConsensusHost) -> bool:
        """A new empty replica, durably; False when there is one (or a damaged one to be removed first)."""
        if group in self.by_group or group in self.damaged or group in self.sealed or group in self._removing:
            return False
        path = self.path(group)
        try:
            self._machines.discard(path)
            self._machines.create(path, group)
        except OSError as error:
            raise disk_failed(error, path) from error
        machine = self._machines.load(path, group)
        host.add_group(group, machine, membership)
        self.by_group[group] = machine
        log.info("replica created", group=group, voters=list(membership.voters))
        return True

    async def remove(self, group: int, host: ConsensusHost) -> None:
        """Ends the replica; its directory goes to the trash. Idempotent. Raises DiskFailed."""
        if group in self._removing:
            return
        self._removing.add(group)
        try:
            await host.remove_group(group)
            machine = self.by_group.pop(group, None)
            self.damaged.pop(group, None)
            self.sealed.discard(group)
            path = self.path(group)
            if machine is not None:
                await self._machines.end(machine, lambda: self._to_trash(path))
            else:
                self._to_trash(path)
            log.info("replica removed", group=group)
        finally:
            self._removing.discard(group)

    def _to_trash(self, path: Path) -> None:
        try:
            self._machines.discard(path.with_name(path.name + INCOMING))
            if path.exists():
                os.rename(path, self._free_name(path.name))
                fsync_directory(path.parent)
                fsync_directory(self.trash)
        except OSError as error:
            raise disk_failed(error, path) from error

    def _free_name(self, name: str) -> Path:
        stamp = max(int(time.time()), _LONG_AGO)  # for people; a clock that was set back may give it twice
        while (self.trash / f"{name}.{stamp}").exists():
            stamp += 1
        return self.trash / f"{name}.{stamp}"

    def empty_trash(self, now: float, *, urgent: bool) -> int:
        """Recycles what this process has seen there for longer than the retention (everything when urgent): the time of
        day may be wrong, and a replica gone too early is gone. now: monotonic seconds. Returns how many. What has no
        name of a removed replica was not put there by this version, and stays."""
        emptied = 0
        found = sorted(self.trash.iterdir())
        self._thrown = {directory.name: self._thrown.get(directory.name, now) for directory in found}
        for directory in found:
            group, _, removed = directory.name.partition(".")
            if len(group) != 16 or not removed.isdigit():
                continue
            old = int(removed) < _LONG_AGO or now - self._thrown[directory.name] >= self._retention
            if urgent or old:
                try:
                    self._machines.discard(directory)
                except OSError as error:
                    raise disk_failed(error, directory) from error
                emptied += 1
        return emptied


def _group_of(directory: Path) -> int | None:
    """None: this is no name of ours (it may have rotted)."""
    try:
        group = int(directory.name, 16)
    except ValueError:
        return None
    return group if directory.name == f"{group:016x}" and directory.is_dir() else None


def _mark(directory: Path, reason: str) -> None:
    directory.mkdir(exist_ok=True)
    if not (directory / DAMAGED).exists():
        write_atomic(directory / DAMAGED, reason.encode())
        fsync_directory(directory.parent)


def _refuse_marked(directory: Path) -> None:
    mark = directory / DAMAGED
    if mark.exists():
        raise Corruption(mark.read_text(errors="replace"))
