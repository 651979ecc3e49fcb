"""etcd transactions that only the current leader can commit, each at most once.

Each commit in progress occupies a *slot*, which is an etcd key in which it records its ID. A commit is one transaction
with three conditions:

1. The leader's election key still has its create revision.
2. The commit's slot still holds the ID of the previous commit in that slot, which the transaction replaces with its own
   ID. A commit can therefore be resent after a lost reply: a second execution, however late, fails this condition, and
   the slot then shows whether the first one took effect.
3. The newest acknowledged commit is still present. This stops commits to an etcd that has been rolled back under this
   leader, by restoring a backup or its machines. The leader's in-memory state must not be mixed with older records.

The slot keys are attached to the leader's lease and are deleted with it.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from curve_storage.coordination.election import EtcdElection
from curve_storage.coordination.etcd import MAX_TXN_OPERATIONS, EtcdClient
from curve_storage.coordination.model import Compare
from curve_storage.errors import Aborted, CurveError, InvalidArgument, NotFound, NotLeader, Unavailable

_SLOTS = 64
MAX_COMMIT_OPERATIONS = MAX_TXN_OPERATIONS - 1
"""One operation of each transaction is needed to record the commit's ID in its slot."""


class _Acknowledged(NamedTuple):
    """The etcd revision of an acknowledged commit, and the slot whose key has recorded it."""

    revision: int
    slot: int


_NO_COMMIT = _Acknowledged(revision=0, slot=0)


class FencedStore:
    """Commits etcd transactions only while this process is the elected leader, so that a deposed one cannot write.

    Up to 64 run concurrently, and further ones wait.
    """

    def __init__(self, client: EtcdClient, election: EtcdElection, *, deadline: float = 5.0) -> None:
        self._client = client
        self._election = election
        self._deadline = deadline
        # The election term to which `_slots` and `_newest` belong.
        self._term = 0
        # The ID of the last commit in each slot that has been used.
        self._slots: dict[int, bytes] = {}
        self._free = list(range(_SLOTS))
        self._slot_semaphore = asyncio.Semaphore(_SLOTS)
        self._count = 0
        self._newest = _NO_COMMIT
        """This leader's newest acknowledged commit."""

    async def commit(self, puts: Mapping[bytes, bytes] | None = None, deletes: Sequence[bytes] = ()) -> int:
        """Atomically apply up to 127 puts and deletes to etcd if this process still leads, and return the new revision.

        Raises:
            NotLeader: This process is not the leader, and nothing was written.
            Aborted: The outcome is unknown. Leadership is given up, because the in-memory state may no longer match
                etcd.
        """
        operations = [self._client.put_operation(key, value) for key, value in (puts or {}).items()]
        operations += [self._client.delete_operation(key) for key in deletes]
        if len(operations) > MAX_COMMIT_OPERATIONS:
            raise InvalidArgument(
                f"an etcd commit of {len(operations)} operations is too large",
                todo=f"Split it into parts of {MAX_COMMIT_OPERATIONS}",
            )
        async with self._slot_semaphore:
            slot = self._free.pop()
            try:
                return await self._commit(slot, operations)
            finally:
                self._free.append(slot)

    async def _commit(self, slot: int, operations: list[object]) -> int:
        election = self._election
        await election.wait_while_in_doubt()
        guard = election.guard
        term = election.term
        # A new term has a new lease, and therefore new slot keys that do not exist yet.
        if term != self._term:
            self._term = term
            self._slots = {}
            self._newest = _NO_COMMIT
        self._count += 1
        commit_id = b"%d.%d" % (term, self._count)
        key = election.commit_key(slot)
        previous = self._slots.get(slot)
        slot_unchanged = Compare.absent(key) if previous is None else Compare.equals(key, previous)
        # The key that recorded the newest commit must have been modified at that revision or later, since the slot may
        # have been reused. Before the first commit, the revision is 0 and the condition always holds.
        not_rolled_back = Compare(election.commit_key(self._newest.slot), "mod", ">", self._newest.revision - 1)
        record_commit_id = self._client.put_operation(key, commit_id, election.lease_id)
        try:
            result = await self._client.submit(
                [guard, slot_unchanged, not_rolled_back],
                [*operations, record_commit_id],
                otherwise_get=[guard.key, key],
                repeatable=True,
                deadline=self._deadline,
            )
        # The lease has expired, which also deleted the leader's key.
        except NotFound as error:
            election.abandon("the lease has expired")
            raise Aborted(
                "leadership was lost during the commit, the outcome is unknown",
                todo="Send the request to the new leader",
            ) from error
        except (Unavailable, asyncio.CancelledError) as error:
            election.abandon("etcd did not reply to a commit")
            if isinstance(error, CurveError):
                raise Aborted(
                    f"the outcome of a commit is unknown ({error.what})",
                    where=error.where,
                    todo="Send the request to the new leader",
                ) from error
            raise
        if result.succeeded:
            return self._done(term, slot, commit_id, result.revision)
        leader, slot_entry = result.found
        # An earlier attempt took effect, but its reply was lost.
        if slot_entry is not None and slot_entry.value == commit_id:
            return self._done(term, slot, commit_id, slot_entry.mod_revision)
        if leader is None or leader.create_revision != term:
            election.abandon("the leader key is gone")
            raise NotLeader("this process is no longer the leader", todo="Send the request to the leader")
        election.abandon("the commit slots were changed by another writer, or etcd was rolled back")
        raise NotLeader(
            "cannot commit: another writer has changed this leader's keys in etcd, or etcd was rolled back",
            todo="Send the request to the leader",
        )

    def _done(self, term: int, slot: int, commit_id: bytes, revision: int) -> int:
        """Remember a successful commit for the conditions of later ones, and return its revision."""
        if self._term == term:
            self._slots[slot] = commit_id
            self._newest = max(self._newest, _Acknowledged(revision, slot))
        return revision
