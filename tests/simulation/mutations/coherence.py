"""Mutations that let a kernel answer from a stale cache, which the scripted coherence scenarios must detect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metaserver import cache_holders, state_machine
from curve_storage.fs.metaserver.cache_holders import CacheHolders
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.pending_replies import PendingReplies
from curve_storage.fs.protocol.requests.leases import AcquireLease
from tests.simulation.mutations.registry import FILES, mutation

_RACES = "coherence races"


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
