"""Keep a maintenance session from deleting anything while its file system has a rescue that is not accepted.

In a *rescue*, a copyset that has lost its majority continues from one replica, the *survivor*, which may lack the last
changes. An administrator *accepts* the rescue afterwards. Until then, data that looks like garbage may be the only
copy. For example:

- The commit of a snapshot was lost, so the snapshot looks abandoned.
- The recovery of a file from the trash was lost, so the file is due to be purged.
- The objects that a compaction has written were lost, and the ones that they replace are due to be deleted.

The maintenance tasks cannot recognize these cases. Instead, every deletion passes one *gate*, which asks the MDS and is
*closed* while there is such a rescue.

The gate is installed in the session's metadata and object store clients, so it is checked after a task has read what to
delete. The MDS records a rescue before the survivor serves any request. A task that has read the survivor's data
therefore always finds the gate closed.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.protocol.requests import compaction, delegations, referrals, sessions, space
from curve_storage.proto import filesystems_pb2 as pb

_HARMLESS_COMMANDS: Final = (
    # Compaction only moves the old objects to the garbage, and writes would come to a halt without it.
    compaction.Compact,
    compaction.ForgetChangedChunks,
    delegations.RevokeDelegation,
    # These maintain the root's entries for quota directories in other partitions (see `fs.metadata.ops.referrals`).
    # They delete no files, because a name is revoked only if no directory has it. Adding a lost referral needs them.
    referrals.AcceptName,
    referrals.AddReferral,
    referrals.RemoveReferral,
    referrals.RevokeName,
    sessions.EndSession,
    # An intact partition still has the sessions, and so the locks, of the mounts that the rescue has ended.
    sessions.EvictSession,
    sessions.RenewMaintenance,
    sessions.RenewSession,
    space.RecordOrphanScan,
    space.ReportPartitions,
    space.ReportStore,
)
"""The commands that pass a closed gate. Every other one counts as a deletion."""
_MDS_TIMEOUT: Final = 2.0
_REUSE_SECONDS: Final = 1.0
"""Seconds for which an open gate lets objects be deleted without asking the MDS again. They go a few at a time."""

_is_bypassed: ContextVar[bool] = ContextVar("is_bypassed", default=False)


class DeletionPausedError(Exception):
    """Ends a task's round at a closed gate. It is not a CurveError, so no task takes it for a refusal by the store."""


class DeletionGate:
    """Makes the deletions of a session raise DeletionPausedError until a rescue is accepted."""

    def __init__(self, cluster: Cluster, session: MaintenanceSession) -> None:
        self._cluster = cluster
        self._session = session
        self._open_until = -math.inf

    def install(self) -> None:
        """Put the gate in front of the session's commands and object deletions."""
        self._session.metadata.before_command = self._check_command
        self._session.stores.before_deletion = self._check_object_deletion

    async def check(self) -> int:
        """Check that the gate is open, and return the file system's `history`, a number that each rescue changes.

        Raises:
            DeletionPausedError: A rescue is not accepted or is newer than the session, or the MDS does not answer.
        """
        asked_at = self._cluster.clock.monotonic()
        request = pb.NameRequest(name=self._session.filesystem.name)
        try:
            found = await self._cluster.mds.filesystems.Get(request, timeout=_MDS_TIMEOUT)
        except CurveError as error:
            raise DeletionPausedError from error
        # `rescued_ms` is set until the rescue is accepted. Even afterwards, a session that is older than the rescue
        # may act on changes that were lost. The worker is about to replace such a session.
        if found.rescued_ms or found.history != self._session.filesystem.history:
            self._open_until = -math.inf
            raise DeletionPausedError
        self._open_until = asked_at + _REUSE_SECONDS
        return found.history

    async def _check_command(self, command: object) -> None:
        if not (_is_bypassed.get() or isinstance(command, _HARMLESS_COMMANDS)):
            await self.check()

    async def _check_object_deletion(self) -> None:
        if not _is_bypassed.get() and self._cluster.clock.monotonic() >= self._open_until:
            await self.check()


@contextmanager
def bypass_if(condition: bool) -> Iterator[None]:
    """Allow the calling task and its subtasks to delete before a rescue is accepted, if `condition` is true."""
    token = _is_bypassed.set(condition)
    try:
        yield
    finally:
        # The reset fails if an abandoned coroutine is closed from another context, where it does not matter.
        with suppress(ValueError):
            _is_bypassed.reset(token)
