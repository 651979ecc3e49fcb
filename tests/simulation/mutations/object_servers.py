"""Mutations of the object server, which the scenarios of test_object_servers.py must detect."""

import asyncio

import pytest

from curve_storage.block.chunkserver.copyset.writer_table import WriterTable
from curve_storage.block.chunkserver.ticket_revocations import TicketRevocations
from curve_storage.fs.objectserver import daemon
from curve_storage.fs.objectserver.failover import FailoverBackend
from curve_storage.fs.objectserver.reachability import WatchedVolume
from curve_storage.fs.objectserver.volume_backend.extent_io import ExtentIO
from curve_storage.fs.objectserver.volume_backend.page_journal import PageJournal
from curve_storage.wire import tickets
from curve_storage.wire.token import TokenClaims, TokenVerifier
from tests.simulation.mutations.registry import OBJECTS, mutation


@mutation("An object server checks tokens against its machine's clock", OBJECTS, "clock ahead")
def object_servers_use_their_own_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(daemon, "TokenVerifier", lambda keyring, clock: TokenVerifier(keyring))


@mutation("An active object server does not notice that its volume I/O is stalled", OBJECTS, "storage")
def stalled_holders_keep_the_volume(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WatchedVolume, "stalled_offsets", lambda self: [])


@mutation("A standby takes over without testing that it reaches the volume", OBJECTS, "both cut off")
def standbys_take_over_untested(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FailoverBackend, "_should_replace_holder", lambda *_: asyncio.sleep(0, True))


@mutation("A standby does not forward the requests of a client that cannot reach the active server", OBJECTS, "client")
def standbys_do_not_forward(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        FailoverBackend, "_route", lambda self, request: self._ensure_active(probe_holder=request.suspect_holder)
    )


@mutation("An object is acknowledged before its index entry is in the journal", OBJECTS, "crashes")
def puts_are_acknowledged_before_the_journal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PageJournal, "sync", lambda self: asyncio.sleep(0))


@mutation("The footer of a deleted object is not erased, so a rebuild brings the object back", OBJECTS, "damaged index")
def footers_of_deleted_objects_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExtentIO, "erase", lambda self, _: self._pages.sync())


@mutation("A ticket is not bound to the mount to which it was issued", OBJECTS, "ticket attacks")
def tickets_serve_any_reader(patch: pytest.MonkeyPatch) -> None:
    mac = tickets._mac
    anyone = TokenClaims("", 0, 0, "r", 0.0)
    patch.setattr(tickets, "_mac", lambda key, fields, _: mac(key, fields, anyone))


@mutation("A discard does not revoke the tickets for its chunk", OBJECTS, "reused blocks")
def discards_revoke_no_tickets(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TicketRevocations, "record_discard", lambda *_: None)


@mutation("A new leader accepts tickets although it does not know the earlier discards", OBJECTS, "reused blocks")
def new_leaders_accept_old_tickets(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriterTable, "latest", lambda *_: (0, 0, 0))


@mutation("A leader relies on the discards that it saw in an earlier term", OBJECTS, "reused blocks")
def discards_of_earlier_terms_suffice(patch: pytest.MonkeyPatch) -> None:
    is_revoked = TicketRevocations.is_revoked
    patch.setattr(TicketRevocations, "is_revoked", lambda self, ticket, _, table: is_revoked(self, ticket, 0, table))
