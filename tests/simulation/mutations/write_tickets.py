"""Mutations of the direct writes of mounts, which the scenarios of test_direct_writes.py must detect."""

import asyncio
from dataclasses import replace

import pytest

from curve_storage.block.chunkserver import write_ticket_service
from curve_storage.block.chunkserver.copyset import commands
from curve_storage.block.chunkserver.copyset.writer_table import WriteAdmission, WriterTable
from curve_storage.block.chunkserver.write_ticket_service import WriteTicketService
from curve_storage.block.client import data_path
from curve_storage.block.client.data_path import DataPath
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.sequence import RetryNumbering
from curve_storage.errors import PermissionDenied
from curve_storage.fs.objectserver import service
from curve_storage.fs.objectserver.service import ObjectService
from curve_storage.fs.objectserver.volume_backend import uploads
from curve_storage.fs.objectserver.volume_backend.uploads import Uploads
from curve_storage.wire import tickets, write_tickets
from curve_storage.wire.messages import ChunkMeta
from curve_storage.wire.server import Request
from curve_storage.wire.token import TokenClaims
from tests.simulation.mutations.registry import NEAREST_READS, OBJECTS, apply_in_spite_of, mutation


@mutation("A write ticket works for a mount that has stolen it", OBJECTS, "stolen write tickets")
def write_tickets_serve_any_mount(patch: pytest.MonkeyPatch) -> None:
    mac = tickets._mac
    anyone = TokenClaims("", 0, 0, "rw", 0.0)
    patch.setattr(tickets, "_mac", lambda key, fields, _: mac(key, fields, anyone))


@mutation("A write ticket works for every mount of its file system", OBJECTS, "stolen write tickets")
def write_tickets_serve_any_session(patch: pytest.MonkeyPatch) -> None:
    mac = tickets._mac
    patch.setattr(tickets, "_mac", lambda key, fields, client: mac(key, fields, replace(client, epoch=0)))


@mutation("A write ticket works for a mount of another file system with the same ID", OBJECTS, "stolen write tickets")
def write_tickets_serve_any_file_system(patch: pytest.MonkeyPatch) -> None:
    mac = tickets._mac
    patch.setattr(tickets, "_mac", lambda key, fields, client: mac(key, fields, replace(client, number=0)))


@mutation("A leader accepts a write ticket of any age", OBJECTS, "stolen write tickets")
def write_tickets_never_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(tickets, "is_current", lambda *_: True)


@mutation("A mount gets a receipt for less data than its ticket covers", OBJECTS, "stolen write tickets")
def short_writes_get_receipts(patch: pytest.MonkeyPatch) -> None:
    authorize = WriteTicketService._authorize

    def authorize_any_length(self: WriteTicketService, request: Request) -> ChunkMeta:
        try:
            return authorize(self, request)
        except PermissionDenied as error:
            if "exactly the range" not in error.what:
                raise
        return write_tickets.verify_ticket(bytes(request.meta[write_tickets.CHECKSUMS.size :]), None, None).write

    patch.setattr(WriteTicketService, "_authorize", authorize_any_length)


@mutation("A mount begins and commits uploads in the name of another", OBJECTS, "stolen write tickets")
def uploads_have_no_owner(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "_require_owner", lambda *_: None)


@mutation("A mount that has been released commits its uploads", OBJECTS, "stolen write tickets")
def released_mounts_commit_uploads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "_refuse_released", lambda *_: asyncio.sleep(0))


@mutation("A leader signs a receipt without verifying the checksum", OBJECTS, "stolen write tickets")
def receipts_have_unverified_checksums(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(write_ticket_service, "_has_checksum", lambda *_: True)


@mutation("A write ticket is accepted as its own receipt", OBJECTS, "false receipts")
def tickets_pass_as_receipts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(write_tickets, "_RECEIPT_PURPOSE", write_tickets._TICKET_PURPOSE)


@mutation("An upload is committed with receipts for other blocks", OBJECTS, "false receipts")
def any_receipt_commits_an_upload(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(uploads, "_covers", lambda *_: True)


@mutation("An upload is committed with more or less data than it has reserved", OBJECTS, "false receipts")
def uploads_have_any_size(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(uploads, "_covers", lambda upload, receipts, _: [each.write for each in receipts] == upload.writes)


@mutation("A mount chooses the checksum with which its receipts begin", OBJECTS, "false receipts")
def checksums_of_receipts_are_not_chained(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(uploads, "_chain_checksums", lambda receipts: receipts[-1].checksum_after)


@mutation("A repeated write ticket gets a receipt for data that was not written", OBJECTS, "replayed write tickets")
def duplicates_get_receipts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(commands, "is_ticket_write", lambda _: False)


@mutation("Only the leader checks that a write ticket is unused, before it proposes", OBJECTS, "replayed write tickets")
def write_tickets_are_applied_twice(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.ALREADY_APPLIED)


@mutation("The ticket of an abandoned upload is left to expire", OBJECTS, "late write tickets")
def write_tickets_are_not_revoked(patch: pytest.MonkeyPatch) -> None:
    async def revoke(self: DataPath, write: ChunkMeta) -> None:
        self.sequence(write.group).end(write.seq)

    patch.setattr(DataPath, "revoke", revoke)


@mutation("A revocation that finds a full disk is retried with another sequence number", OBJECTS, "late write tickets")
def revocations_are_renumbered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(data_path, "RetryNumbering", lambda sequence, seq, **_: RetryNumbering(sequence, seq))


@mutation("The blocks of an abandoned upload are free before its tickets are revoked", OBJECTS, "late write tickets")
def blocks_are_freed_before_the_revocation(patch: pytest.MonkeyPatch) -> None:
    async def free(self: Uploads, upload: uploads._Upload) -> None:
        self._io.release(upload.reservation)
        await asyncio.gather(*[self._device.revoke_delegated(write) for write in upload.writes])

    patch.setattr(Uploads, "_free", free)


@mutation("An upload that is never committed keeps its blocks", OBJECTS, "abandoned uploads")
def uploads_never_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Uploads, "_on_expired", lambda *_: None)


@mutation("The data of an abandoned upload stays on the chunkservers", OBJECTS, "abandoned uploads")
def abandoned_uploads_are_not_erased(patch: pytest.MonkeyPatch) -> None:
    async def free(self: Uploads, upload: uploads._Upload) -> None:
        await asyncio.gather(*[self._device.revoke_delegated(write) for write in upload.writes])
        self._io.release(upload.reservation)

    patch.setattr(Uploads, "_free", free)


@mutation("A mount can begin any number of uploads", OBJECTS, "abandoned uploads")
def uploads_are_unlimited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Uploads, "_has_room", lambda *_: True)


@mutation("Uploads that wait for space take all requests of the object server", OBJECTS, "blocked uploads")
def blocked_uploads_are_unlimited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ObjectService, "_limit_writes", lambda _, work, *arguments: work(*arguments))


@mutation("The write tickets of an object server outlast its takeover", OBJECTS, "write tickets and takeovers")
def takeovers_revoke_no_write_tickets(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriterTable, "is_fenced", lambda *_: False)
    apply_in_spite_of(patch, WriteAdmission.FENCED)


@mutation("A read index is used for blocks that a mount has written since with a ticket", NEAREST_READS, "write ticket")
def read_indexes_outlive_ticket_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BlockVolume, "confirm_delegated", lambda self, write: self._data.sequence(write.group).end(write.seq))
