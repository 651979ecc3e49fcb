"""Mutations of the rules that keep reads from the nearest replica linearizable."""

import asyncio
from typing import Any

import pytest

from curve_storage.block.chunkserver import read_handlers, replica_read_handlers
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.leader_client import LeaderClient
from curve_storage.block.chunkserver.read_handlers import ReadHandlers
from curve_storage.block.chunkserver.read_leases import ReadLeases
from curve_storage.block.client import read_index
from curve_storage.block.client.nearest_reads import NearestReads
from curve_storage.block.client.read_index import ReadIndex
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.mds.volumes import opening
from curve_storage.wire.server import Request
from curve_storage.wire.token import TokenClaims
from tests.simulation.mutations.registry import CLUSTERS, NEAREST_READS, mutation


@mutation("A replica answers a read before it has applied the read index", NEAREST_READS, "lagging")
def replicas_ignore_the_read_index(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replica_read_handlers, "has_applied", lambda *_: True)


@mutation("A read index is used for blocks that the client has written since", CLUSTERS, "nearest reads")
def read_indexes_outlive_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadIndex, "touch", lambda *_: None)


@mutation("A read index is used for blocks that the client has read at the leader since", NEAREST_READS, "late write")
def read_indexes_outlive_leader_reads(patch: pytest.MonkeyPatch) -> None:
    touch = NearestReads.touch
    begin_mutation = NearestReads.begin_mutation

    def begin_and_touch(self: NearestReads, *blocks: int) -> int:
        touch(self, *blocks)
        return begin_mutation(self, *blocks)

    patch.setattr(NearestReads, "touch", lambda *_: None)
    patch.setattr(NearestReads, "begin_mutation", begin_and_touch)


@mutation("A new read index is used for blocks whose write is still in flight", NEAREST_READS, "write in flight")
def read_indexes_ignore_writes_in_flight(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NearestReads, "begin_mutation", NearestReads.touch)
    patch.setattr(NearestReads, "end_mutation", lambda *_: None)


@mutation("A replica takes a client's word that it has caught up with its files", NEAREST_READS, "forged index")
def stamps_are_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    async def read_index(*_: Any, **__: Any) -> int:
        return 0

    patch.setattr(LeaderClient, "read_index", read_index)


@mutation("A read index is used for a segment that was allocated since", NEAREST_READS, "new segment")
def read_indexes_outlive_allocations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NearestReads, "touch_segment", lambda *_: None)


@mutation("A leader serves reads while followers have applied more than it has", NEAREST_READS, "slow leader")
def leaders_read_behind_their_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftHost, "has_unapplied_commits", lambda *_: False)


@mutation("A leader's read overtakes a committed write to the same chunk", NEAREST_READS, "slow leader")
def reads_overtake_every_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(read_handlers, "writes_only_elsewhere", lambda *_: True)


@mutation("A replica keeps its stamp when its files get ahead of its log", NEAREST_READS, "repair")
def stamps_never_change(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Copyset, "on_newer_data", lambda _: None)


@mutation("A takeover does not wait for the previous writer's read lease", NEAREST_READS, "takeover")
def takeovers_ignore_read_leases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadLeases, "grant", lambda *_: None)


@mutation("A writer without a machine ID shares the epoch of one that has a read lease", NEAREST_READS, "superseded")
def unnamed_writers_share_epochs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(opening, "_needs_new_epoch", lambda *_: False)


@mutation("A client uses its read lease on a copyset for too long", NEAREST_READS, "takeover")
def volume_read_leases_last_too_long(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(read_index, "READ_LEASE_SECONDS", 4 * read_index.READ_LEASE_SECONDS)


@mutation("A new leader assumes that its predecessor has granted no read lease", NEAREST_READS, "new leader")
def new_leaders_forget_read_leases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftHost, "seconds_since_other_leader", lambda *_: float("inf"))


@mutation("A client that is not the only writer uses a read index for later reads", NEAREST_READS, "read-only")
def every_reader_has_a_lease(patch: pytest.MonkeyPatch) -> None:
    finish = ReadIndex.finish_renewal
    patch.setattr(ReadIndex, "finish_renewal", lambda *arguments, has_lease: finish(*arguments, has_lease=True))


@mutation("A follower learns of a commit only from the next heartbeat", NEAREST_READS, "read after write")
def commits_are_not_announced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftHost, "announce_commit", lambda *_: None)


@mutation("A read index lacks entries that the leader has yet to apply", NEAREST_READS, "index of a slow leader")
def read_indexes_lack_unapplied_commits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadHandlers, "may_read_now", lambda *_: True)


@mutation("A client uses the late reply of a replica from which it no longer reads", NEAREST_READS, "former replica")
def replies_of_former_replicas_count(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NearestReads, "_is_replaced", lambda *_: False)


@mutation("A follower serves a volume to the token of another one", NEAREST_READS, "tokens")
def replica_reads_accept_any_token(patch: pytest.MonkeyPatch) -> None:
    read = replica_read_handlers.ReplicaReadHandlers.read

    def read_without_token(self: replica_read_handlers.ReplicaReadHandlers, request: Request) -> None:
        request.identity = None
        read(self, request)

    patch.setattr(replica_read_handlers.ReplicaReadHandlers, "read", read_without_token)


@mutation("A token that allows only reading gets a read lease", NEAREST_READS, "tokens")
def read_only_tokens_get_leases(patch: pytest.MonkeyPatch) -> None:
    check = TokenClaims.check
    patch.setattr(TokenClaims, "check", lambda self, kind, number, **_: check(self, kind, number, write=False))


@mutation("A fenced client keeps getting read indexes and data", NEAREST_READS, "reads during a takeover")
def fenced_clients_keep_reading(patch: pytest.MonkeyPatch) -> None:
    for module in (read_handlers, replica_read_handlers):
        patch.setattr(module, "check_epoch", lambda *_: None)


@mutation("A client counts its read lease from the reply instead of the request", NEAREST_READS, "late lease")
def volume_read_leases_begin_with_the_reply(patch: pytest.MonkeyPatch) -> None:
    finish = ReadIndex.finish_renewal

    def finish_from_now(self: ReadIndex, index: int, _requested_at: float, *, has_lease: bool) -> None:
        finish(self, index, asyncio.get_running_loop().time(), has_lease=has_lease)

    patch.setattr(ReadIndex, "finish_renewal", finish_from_now)


@mutation("A writer without a machine ID relies on a read lease", NEAREST_READS, "no machine ID")
def unnamed_writers_have_leases(patch: pytest.MonkeyPatch) -> None:
    initialize = NearestReads.__init__

    def initialize_with_lease(self: NearestReads, *arguments: Any) -> None:
        initialize(self, *arguments)
        self._wants_lease = not self._session.read_only

    patch.setattr(NearestReads, "__init__", initialize_with_lease)
