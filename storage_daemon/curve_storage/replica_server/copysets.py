"""The replicas on this disk: loading them at startup, creating and removing them, and the trash.

The data directory contains these paths, where <group> is the group ID as 16 hex digits:

    copysets/<group>             a replica
    copysets/<group>.incoming    a Raft snapshot that is being received
    copysets/<group>.ready       a complete snapshot that is being installed
    copysets/<group>.old         the replica that the snapshot has replaced
    copysets/<group>/damaged     marks a replica that must never serve again
    trash/<group>.<seconds>      a removed replica, whose space is reused after the retention period

A replica whose directory or log is damaged is never restarted empty under the same membership, because it would vote as
if it had made no earlier promises. It stays out of service and is reported as corrupt, and the MDS replaces it.

Data written by a newer version is not damage. It is left untouched, and its replica votes but applies nothing.

A replica has two parts. Its directory holds the *state machine*, which is its data as of a checkpoint. Its Raft votes
and entries are in the write-ahead log that all groups of the disk share, and that the Raft *host* manages. A replica is
created in its directory first and in the log second, and is removed from the log first. A directory without a record in
the log is therefore an interrupted creation if it has applied no entry and the log has lost no records. Otherwise it is
unusable.
"""

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from curve_storage.consensus.api import ConsensusHost, Membership, StateMachine
from curve_storage.consensus.multiraft.version_halt import UnreadableStateMachine
from curve_storage.errors import Corruption, NewerVersion
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.replica_server.snapshot_install import INCOMING, OLD, READY, complete
from curve_storage.system.atomic_file import TEMPORARY, fsync_directory, write_atomic
from curve_storage.telemetry import logs

DAMAGED = "damaged"
_MIN_TRASH_TIMESTAMP = 1_000_000
"""Trash entries whose suffix is below this number are deleted regardless of the retention period.

To delete a directory, a chunkserver moves it to the trash with a small counter in place of the Unix time, and recycles
its files in the background. Such an entry was therefore being deleted already.
"""
_ATTEMPTS = 8
_RETRY_DELAY_SECONDS = 0.25
"""Seconds between attempts at a startup step on a full disk. A deleted file's space is not freed immediately."""

log = logs.get("copysets")


class StateMachineFactory[MachineT: StateMachine](Protocol):
    """Creates, loads and deletes one kind of state machine, each of which is stored in a directory."""

    def create(self, path: Path, group: int) -> None:
        """Durably create the directory of an empty state machine. Raises OSError."""
        ...

    def load(self, path: Path, group: int) -> MachineT:
        """Load a state machine as of its last checkpoint. Raises Corruption, NewerVersion or OSError."""
        ...

    async def end(self, machine: MachineT, move_directory: Callable[[], None]) -> None:
        """Shut down a removed replica, and call `move_directory` while nothing else uses its directory.

        Exceptions from `move_directory` are propagated.
        """
        ...

    def discard(self, path: Path) -> None:
        """Delete a replica's directory, which may be incomplete or absent, and free its space. Raises OSError."""
        ...


class Copysets[MachineT: StateMachine]:
    """The replicas on one disk: those in service (`by_group`), damaged ones, and those of a newer version."""

    def __init__(self, data: Path, machines: StateMachineFactory[MachineT], *, trash_retention: float) -> None:
        self.root = data / "copysets"
        self.trash = data / "trash"
        self._machines = machines
        self._retention = trash_retention
        self.by_group: dict[int, MachineT] = {}
        # The reason for each damaged replica, by group.
        self.damaged: dict[int, str] = {}
        self.newer: set[int] = set()
        """The IDs of the Raft groups whose files a newer version wrote. They are left untouched and serve no requests.
        """
        self._removing: set[int] = set()
        # What `preload` has found for each group, until `load` takes it.
        self._preloaded: dict[int, MachineT | Corruption | NewerVersion] = {}
        self._trashed_at: dict[str, float] = {}
        """When this process first saw each trash entry, in monotonic seconds."""
        self.root.mkdir(parents=True, exist_ok=True)
        self.trash.mkdir(parents=True, exist_ok=True)

    def path(self, group: int) -> Path:
        return self.root / f"{group:016x}"

    async def preload(self) -> None:
        """Read each replica's saved state from disk before `load` starts them, letting other tasks run in between.

        This takes seconds on a disk with many replicas. `load` cannot pause like this, because the Raft host must get
        all groups at once. Raises OSError.
        """
        await self._retry_if_disk_full(self._finish_installs)
        for directory in sorted(self.root.iterdir()):
            # `load` deals with these directories.
            if (group := _group_of(directory)) is None or _is_unfinished(directory):
                continue
            try:
                self._preloaded[group] = self._load_machine(group)
            except (Corruption, NewerVersion) as error:
                self._preloaded[group] = error
            await asyncio.sleep(0)

    def _load_machine(self, group: int) -> MachineT:
        """Return the state machine that `preload` has read or raise its error, or else read the state machine now."""
        loaded = self._preloaded.pop(group, None)
        if isinstance(loaded, (Corruption, NewerVersion)):
            raise loaded
        if loaded is not None:
            return loaded
        path = self.path(group)
        _raise_if_marked_damaged(path)
        machine = self._machines.load(path, group)
        # The previous process may have been killed between renaming a checkpoint into place and syncing its name. The
        # write-ahead log now discards the entries that the checkpoint includes, so it must survive a power failure.
        fsync_directory(path)
        return machine

    async def load(self, host: ConsensusHost) -> None:
        """Start every replica that the write-ahead log knows, and clean up incomplete ones. Raises OSError."""
        await self._retry_if_disk_full(self._finish_installs)
        known = set(host.known_groups())
        for group in sorted(known):
            try:
                self.by_group[group] = machine = self._load_machine(group)
            except Corruption as error:
                await self._mark_damaged(group, str(error), host)
                continue
            except NewerVersion as error:
                log.error(
                    "replica was written by a newer version; it applies no entries until this server is upgraded",
                    group=group,
                    what=str(error),
                )
                self.newer.add(group)
                host.add_group(group, UnreadableStateMachine(error))
                continue
            host.add_group(group, machine)
        await self._check_unknown_directories(known, host)

    async def _check_unknown_directories(self, known: set[int], host: ConsensusHost) -> None:
        """Delete, ignore or mark as damaged each directory whose group is not among those that the log knows."""
        for directory in sorted(self.root.iterdir()):
            group = _group_of(directory)
            if group is None:
                log.error(
                    "ignoring an unexpected entry in the copysets directory", path=str(directory),
                    hint="Keep it if a newer version has run here. A replica that is missing is rebuilt from its peers",
                )  # fmt: skip
                continue
            if group in known:
                continue
            if _is_unfinished(directory):
                self._machines.discard(directory)
                continue
            try:
                index = self._load_machine(group).durable_index()
            except Corruption as error:
                await self._mark_damaged(group, str(error), None)
                continue
            except NewerVersion as error:
                log.error(
                    "ignoring a replica directory that was written by a newer version",
                    path=str(directory),
                    what=str(error),
                )
                self.newer.add(group)
                continue
            # The replica has or may have taken part in its group, but its votes and its log are gone.
            if index or host.may_have_lost_groups():
                await self._mark_damaged(group, "the write-ahead log has no record of this replica", None)
            else:
                # Creating this replica was interrupted before it was recorded in the write-ahead log.
                self._machines.discard(directory)

    async def _mark_damaged(self, group: int, reason: str, host: ConsensusHost | None) -> None:
        """Permanently take a replica out of service, and drop its entries from the write-ahead log."""
        self.damaged[group] = reason
        try:
            await self._retry_if_disk_full(lambda: _write_damage_marker(self.path(group), reason))
        except OSError as error:
            # On a full disk only the reason is lost, because a replica that the log does not know never serves.
            if error.errno not in NO_SPACE:
                raise
        log.error("replica is damaged and must be rebuilt from its peers", group=group, reason=reason)
        if host is not None:
            await host.remove_group(group)

    async def _retry_if_disk_full(self, step: Callable[[], None]) -> None:
        """Run an idempotent startup step, retrying a few times if the disk is full. Raises OSError.

        One replica that lacks a few blocks must not prevent all others from starting.
        """
        for _ in range(_ATTEMPTS):
            try:
                return step()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            self._free_spare_space()
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
        return step()

    def _free_spare_space(self) -> None:
        """Free space that the server can do without. Subclasses that hold such space override this."""

    def _finish_installs(self) -> None:
        """Install the complete Raft snapshots that a crash has left, then delete partial ones and replaced replicas."""
        for directory in sorted(self.root.iterdir()):
            base, _, suffix = directory.name.partition(".")
            if suffix and f".{suffix}" == READY:
                complete(self.root / base)
        # The previous process may have been killed before it had synced the renames of an installation.
        fsync_directory(self.root)
        for directory in sorted(self.root.iterdir()):
            _, _, suffix = directory.name.partition(".")
            if f".{suffix}" in (INCOMING, OLD):
                self._machines.discard(directory)

    def create(self, group: int, membership: Membership, host: ConsensusHost) -> bool:
        """Durably create and start an empty replica. Returns False if the group already has one in any state."""
        if group in self.by_group or group in self.damaged or group in self.newer or group in self._removing:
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
        """Stop the replica and move its directory to the trash. This is idempotent. Raises DiskFailed."""
        if group in self._removing:
            return
        self._removing.add(group)
        try:
            await host.remove_group(group)
            machine = self.by_group.pop(group, None)
            self.damaged.pop(group, None)
            self.newer.discard(group)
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
                os.rename(path, self._unused_trash_path(path.name))
                fsync_directory(path.parent)
                fsync_directory(self.trash)
        except OSError as error:
            raise disk_failed(error, path) from error

    def _unused_trash_path(self, name: str) -> Path:
        # The timestamp is meant for administrators. It can repeat if the clock has been set back.
        stamp = max(int(time.time()), _MIN_TRASH_TIMESTAMP)
        while (self.trash / f"{name}.{stamp}").exists():
            stamp += 1
        return self.trash / f"{name}.{stamp}"

    def empty_trash(self, now: float, *, urgent: bool) -> int:
        """Delete the removed replicas whose retention period has passed, or all if `urgent`, and return how many.

        Retention is measured in monotonic seconds (`now`) from when this process first saw the entry in the trash,
        because the wall clock may be wrong and deletion is irreversible. Entries that are not named like a removed
        replica are kept.
        """
        emptied = 0
        entries = sorted(self.trash.iterdir())
        self._trashed_at = {directory.name: self._trashed_at.get(directory.name, now) for directory in entries}
        for directory in entries:
            group, _, removed = directory.name.partition(".")
            if len(group) != 16 or not removed.isdigit():
                continue
            old = int(removed) < _MIN_TRASH_TIMESTAMP or now - self._trashed_at[directory.name] >= self._retention
            if urgent or old:
                try:
                    self._machines.discard(directory)
                except OSError as error:
                    raise disk_failed(error, directory) from error
                emptied += 1
        return emptied


def _group_of(directory: Path) -> int | None:
    """Return the group ID in a replica directory's name, or None if the name is foreign or corrupted."""
    try:
        group = int(directory.name, 16)
    except ValueError:
        return None
    return group if directory.name == f"{group:016x}" and directory.is_dir() else None


def _is_unfinished(directory: Path) -> bool:
    """Return whether the creation of a replica was interrupted before its first checkpoint."""
    return all(name.endswith(TEMPORARY) for name in os.listdir(directory))


def _write_damage_marker(directory: Path, reason: str) -> None:
    directory.mkdir(exist_ok=True)
    if not (directory / DAMAGED).exists():
        write_atomic(directory / DAMAGED, reason.encode())
        fsync_directory(directory.parent)


def _raise_if_marked_damaged(directory: Path) -> None:
    mark = directory / DAMAGED
    if mark.exists():
        raise Corruption(mark.read_text(errors="replace"))
