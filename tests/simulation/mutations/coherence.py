"""Mutations that let a kernel answer from a stale cache, which the scripted coherence scenarios must detect."""

from collections.abc import Callable
from functools import partialmethod
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.fs.client import filesystem
from curve_storage.fs.client.data.staging import StagingFile
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.kernel_view import UnansweredWrite
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.client.page_cache import PageCache
from curve_storage.fs.client.read_cache import inodes
from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metadata.ops import delegations
from curve_storage.fs.metaserver import cache_holders, service, state_machine
from curve_storage.fs.metaserver.cache_holders import CacheHolders
from curve_storage.fs.mount.invalidation_poller import InvalidationPoller
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.pending_replies import PendingReplies
from curve_storage.fs.mount.publishing import Publisher
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.leases import AcquireLease
from tests.simulation.mutations.registry import FILES, mutation

_RACES = "coherence races"
_CONTENT = "content races"
_DELEGATIONS = "delegation races"


def _alter_outcomes(patch: pytest.MonkeyPatch, alter: Callable[[Any, CommandOutcome], CommandOutcome]) -> None:
    """Make the leader decide whom to wait for from `alter(command, outcome)`."""
    original = CacheHolders.on_applied

    def on_applied(self: CacheHolders, header: Any, command: Any, outcome: CommandOutcome, send_reply: Any) -> None:
        original(self, header, command, alter(command, outcome), send_reply)

    patch.setattr(CacheHolders, "on_applied", on_applied)


@mutation("The reply to a change does not wait for other mounts to invalidate their caches", FILES, _RACES)
def replies_are_not_held(patch: pytest.MonkeyPatch) -> None:
    original = CacheHolders.on_applied

    def on_applied(self: CacheHolders, header: Any, command: Any, outcome: Any, send_reply: Any) -> None:
        original(self, header, command, outcome, lambda: None)
        send_reply()

    patch.setattr(CacheHolders, "on_applied", on_applied)


@mutation("A change waits for a frozen mount for longer than its cache lasts", FILES, _RACES)
def frozen_mounts_are_awaited_too_long(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cache_holders, "HOLD_SECONDS", 2.5)


@mutation("A new leader does not wait for what its predecessor has sent to time out", FILES, _RACES)
def new_leaders_do_not_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(state_machine, "HOLD_SECONDS", 0.0)


@mutation("A retried command is answered at once, although its first reply is still held", FILES, _RACES)
def retried_commands_are_answered_at_once(patch: pytest.MonkeyPatch) -> None:
    _alter_outcomes(patch, lambda _, outcome: outcome._replace(is_duplicate=False))


@mutation("The end of a lease does not count for what the kernel has cached under it", FILES, _RACES)
def ended_leases_are_not_held(patch: pytest.MonkeyPatch) -> None:
    _alter_outcomes(patch, lambda _, outcome: outcome._replace(ended_leases=()))


@mutation("Other mounts keep the names of the inodes that a mount leases", FILES, _RACES)
def new_leases_do_not_expire_names(patch: pytest.MonkeyPatch) -> None:
    _alter_outcomes(
        patch, lambda command, each: each._replace(stale_names=()) if isinstance(command, AcquireLease) else each
    )


@mutation("Other mounts keep the names of an inode whose owner changes", FILES, _RACES)
def new_owners_do_not_expire_names(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Inode, "ownership", (0, 0, 0))


@mutation("The kernel's timeout is not shortened by the duration of the request", FILES, _RACES)
def request_duration_is_not_subtracted(patch: pytest.MonkeyPatch) -> None:
    original = KernelCache._timeout
    patch.setattr(KernelCache, "_timeout", lambda self, reply, now: original(self, reply, reply.since))


@mutation("A new data process acknowledges invalidations of what its predecessor has sent", FILES, _RACES)
def new_data_processes_acknowledge_at_once(patch: pytest.MonkeyPatch) -> None:
    original = KernelCache.__init__
    patch.setattr(KernelCache, "__init__", lambda self, files, inherited: original(self, files, inherited=False))


@mutation("An invalidation overtakes a reply that the kernel has not processed yet", FILES, _RACES)
def invalidations_overtake_replies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PendingReplies, "_examine", lambda self, reply: self.on_request(reply.tid))


@mutation("The timeouts of a reply that the kernel processes late count from when it was sent", FILES, _RACES)
def late_replies_are_not_held(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelCache, "_on_late", lambda self, inos: None)


@mutation("The leader does not wait for an invalidation that a mount reports as unfinished", FILES, _RACES)
def unfinished_invalidations_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cache_holders, "MAX_WAIT_SECONDS", 0.0)


# --- file contents ---------------------------------------------------------------------------------------------------


async def _nothing(*_: Any, **__: Any) -> None:
    pass


@mutation("A request for a file does not recall its delegation", FILES, _CONTENT)
def write_delegations_are_not_recalled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(delegations, "check_reply", lambda *_: None)


@mutation("A file is delegated although another mount has it open", FILES, _CONTENT)
def open_files_are_delegated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CacheHolders, "is_open_elsewhere", lambda *_: False)


@mutation("A delegation is kept although a mount reports the file as open during the grant", FILES, _CONTENT)
def grants_ignore_late_opens(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "_reply", lambda request, *others: request.reply(b"", others[-1]))


@mutation("A delegated file is cached under a read lease", FILES, _CONTENT)
def delegated_files_are_leasable(patch: pytest.MonkeyPatch) -> None:
    original = inodes.is_leasable
    patch.setattr(inodes, "is_leasable", lambda inode: original(replace(inode, delegated_to=0)))


@mutation("A mount that is cut off keeps its delegations", FILES, _CONTENT)
def abandoned_delegations_are_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(delegations, "LEASE_TTL", 1000.0)


@mutation("The leader does not invalidate a file that a mount has open but has not used lately", FILES, _CONTENT)
def open_files_are_not_held(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cache_holders._OpenFiles, "has_any", lambda *_: False)


@mutation("A mount does not check its open files after a gap in its polls", FILES, _CONTENT)
def gaps_are_ignored(patch: pytest.MonkeyPatch) -> None:
    original = InvalidationPoller._start_invalidations
    patch.setattr(InvalidationPoller, "_start_invalidations", lambda self, reply, _: original(self, reply, set()))


@mutation("A reply with attributes does not wait until the outdated pages have been dropped", FILES, _CONTENT)
def attributes_overtake_the_drop_of_pages(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PageCache, "drop_if_stale", _nothing)


@mutation("An invalidation waits for a page that a write has locked", FILES, _CONTENT)
def invalidations_wait_for_writes(patch: pytest.MonkeyPatch) -> None:
    original = filesystem.OpenFileGuard.__init__
    patch.setattr(filesystem.OpenFileGuard, "__init__", lambda self, files, file, _: original(self, files, file, False))


@mutation("An invalidation waits for a changed page that a write has locked", FILES, _CONTENT)
def invalidations_wait_for_writes_to_the_same_page(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(UnansweredWrite, "shares_page_with", lambda *_: False)


@mutation("An invalidation does not wait for the changed pages while the mount writes to others", FILES, _CONTENT)
def changed_pages_are_dropped_late(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(UnansweredWrite, "shares_page_with", lambda *_: True)


@mutation("The pages that a mapping has changed are not written back for the next lock holder", FILES, _CONTENT)
def mapped_pages_are_not_written_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PageCache, "write_back", _nothing)


@mutation("A file is renamed before its data is stored", FILES, _CONTENT)
def renames_do_not_flush(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Publisher, "prepare", _nothing)


@mutation("A file is renamed before the pages of its mappings are stored", FILES, _CONTENT)
def renames_leave_mapped_pages(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Filesystem, "flush_with_mappings", Filesystem.flush)


@mutation("Staged appends are committed at the offset that the mount has assumed", FILES, _CONTENT)
def appends_are_committed_as_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenFile, "_commit_appends", partialmethod(OpenFile._commit_batch, is_last=True))


@mutation(
    "Writes under a revoked delegation are committed although another mount has changed the file", FILES, _DELEGATIONS
)
def late_writes_are_accepted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Inode, "accepts_delayed_writes", lambda *_: True)


@mutation("Writes under a revoked delegation are refused although the file is unchanged", FILES, _DELEGATIONS)
def late_writes_are_always_refused(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(delegations, "mark_revoked", lambda inode: setattr(inode, "delegated_to", 0))


@mutation("A change discards the delayed writes of a slow mount that is in contact", FILES, _DELEGATIONS)
def slow_holders_lose_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(delegations, "check_former_holder", lambda *_: None)


@mutation("A mapped page whose write-back was left to the recall is committed like a new write", FILES, _DELEGATIONS)
def late_mapped_pages_are_accepted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Filesystem, "_set_deferred_unlocks", lambda *_: None)


@mutation("A new data process appends again what its predecessor has staged", FILES, _CONTENT)
def resent_appends_are_repeated(patch: pytest.MonkeyPatch) -> None:
    original = StagingFile.mark_append
    patch.setattr(StagingFile, "mark_append", lambda self, request_id: original(self, 0))


@mutation("Only a mount that polls for invalidations learns of a recall", FILES, _DELEGATIONS)
def renewals_deliver_no_recalls(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "RenewSession", type("NoCommand", (), {}))
