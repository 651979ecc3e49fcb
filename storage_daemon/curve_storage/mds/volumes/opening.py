"""Open sessions on volumes, and issue the tokens with which clients access the chunkservers.

A token contains the volume's *epoch*. To *fence* a volume is to make its copysets reject the tokens of older epochs.
A client presents the epoch that it got when the volume was attached, and gets a token only after that epoch is fenced.

Two machines can have the same node name, for example a cloned VM, or a replaced node that is still running. A client
therefore sends the ID of its machine, its *host*. `EntryRecord.hosts` lists the hosts that have written during this
attachment, with the current writer last. If another one opens the volume for writing, a new epoch begins.

A restore of the metadata can begin a new epoch too. Neither event ends the attachment, so both save its first epoch in
`attach_epoch`, and clients may continue to present that. For example, a volume is attached at epoch 5, and machine A
writes to it. Machine B then opens it. Now the epoch is 6, `attach_epoch` is 5, and `hosts` is (A, B):

    Machine    Presents  Result
    B          5         accepted, with a token for epoch 6
    A          5         refused, because B has replaced it
    not named  5         refused, because the client could be A
    B          4         refused, because that is from an earlier attachment

A writer holds a *read lease*: the promise that no other machine writes, which lets it read from any replica (see
`wire.replica_reads`). Only the fencing of a new epoch waits for that lease to expire. All writers of one epoch must
therefore have the same host, or all have none. So if a client without a host writes after machine A, a new epoch begins
too. That client is recorded in `has_unnamed_writer` instead of `hosts`. A thus does not count as replaced, and may open
the volume again, which begins a further epoch.

A *shared* volume is attached to several nodes. Only its *owner*, the machine that has last acquired it, may write.
"""

from dataclasses import dataclass, field

import msgspec

from curve_storage.errors import Fenced, PermissionDenied
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EntryRecord, SessionRecord
from curve_storage.mds.volumes import sharing
from curve_storage.mds.volumes.attachment import Attachments, check_node, holder_fields
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model import standby
from curve_storage.model.holder import describe_holder, get_node_name
from curve_storage.wire.token import volume_scope

_MAX_REMEMBERED_HOSTS = 8
"""The number of recent writer machines that are remembered for each attachment."""


@dataclass(frozen=True, slots=True)
class OpenedVolume:
    """The result of opening a volume or refreshing a session: the volume, the session and an access token."""

    entry: EntryRecord
    session: SessionRecord
    token: bytes
    data_key: bytes = field(default=b"", repr=False)


class VolumeOpener:
    """Opens, refreshes and closes the sessions of clients."""

    def __init__(self, context: MdsContext, namespace: Namespace, sessions: Sessions, attachments: Attachments) -> None:
        self._context = context
        self._namespace = namespace
        self._sessions = sessions
        self._attachments = attachments

    async def open(
        self,
        path: str,
        entry_id: int,
        *,
        epoch: int,
        write: bool,
        client: str,
        timeout: float,
        opener: int = 0,
        attempt: int = 0,
        host: str = "",
        node: str = "",
        shared_node: str = "",
        with_key: bool = False,
    ) -> OpenedVolume:
        """Open a session on a volume, fencing previous writers first if necessary.

        Args:
            path: The volume's path. It is ignored if `entry_id` is given.
            entry_id: The volume's ID, or 0.
            epoch: The epoch that the client received with its attachment, or 0 for the current epoch.
            write: Whether to open the volume for writing.
            client: A description of the client, for messages.
            timeout: Seconds to wait for fencing.
            opener: A number that identifies the client, so that a retry is recognized.
            attempt: The number of this attempt among those of `opener`.
            host: The ID of the client's machine, or "" if the client did not send one.
            node: The node in the caller's certificate, which is checked for access. It is "" for an administrator.
            shared_node: The node whose attachment of a shared volume is used. It equals `node` if that is set. An
                administrator's certificate names no node, so such a client states it in the request.
            with_key: Whether to return the data key. If its master key is missing, nothing changes.
        """
        entry = self._namespace.find_volume(path, entry_id)
        async with self._context.locks.hold(entry.id):
            entry = self._namespace.find_complete_volume(entry.id)
            # Write access is checked below, in a way that also applies to an administrator.
            check_node(entry, node)
            where = self._context.tables.path(entry)
            self._check_presented_epoch(entry, epoch, host)
            # A volume at a standby site may be opened only by its replication, which always presents an epoch.
            if not epoch:
                standby.check_not_held(entry.holder, "open", where)
            if write:
                _check_may_write(entry, shared_node=shared_node, host=host, where=where)
            data_key = self._context.data_key_of(entry) if with_key else b""
            # If a node of a shared volume is lost, it must be fenced only if it has opened the volume.
            if shared_node in entry.shared and not entry.shared[shared_node].opened:
                entry = sharing.with_opened(entry, shared_node)
                await self._context.state.commit(entry)
            if write:
                entry = await self._record_writer(entry, host)
            entry = await self._attachments.fence(entry, timeout)
            entry, session = await self._sessions.open(
                entry, write=write, client=client, opener=opener, attempt=attempt
            )
            return self._issue_token(entry, session, data_key)

    def _check_presented_epoch(self, entry: EntryRecord, epoch: int, host: str) -> None:
        """Raise an error unless a client on `host` may open the volume with `epoch`.

        0 stands for the current epoch, except on a machine that has been replaced, which must name it explicitly.
        """
        is_replaced = host in entry.hosts[:-1]
        if is_replaced and epoch < entry.epoch:
            raise Fenced(
                f"another machine with the same node name ({get_node_name(entry.holder) or 'unknown'}) has taken the "
                "volume over",
                where=self._context.tables.path(entry),
                todo="Give each node a unique name. To use the volume on this machine again, run "
                "`curve volume release` and attach it",
            )
        is_from_this_attachment = 0 < entry.attach_epoch <= epoch < entry.epoch
        may_be_replaced = not host and len(entry.hosts) > 1
        if epoch == 0 or (is_from_this_attachment and not may_be_replaced):
            return
        self._attachments.check_epoch(entry, epoch)

    async def _record_writer(self, entry: EntryRecord, host: str) -> EntryRecord:
        """Record the writer's machine, or "" if it has none. Start a new epoch if the machine has changed."""
        needs_new_epoch = _needs_new_epoch(entry, host)
        hosts = entry.hosts
        if host:
            hosts = (*(each for each in hosts if each != host), host)[-_MAX_REMEMBERED_HOSTS:]
        entry = msgspec.structs.replace(entry, hosts=hosts, has_unnamed_writer=bool(hosts) and not host)
        if not needs_new_epoch:
            # The caller commits this change together with the new session.
            return entry
        entry = msgspec.structs.replace(
            entry,
            attach_epoch=entry.attach_epoch or entry.epoch,
            epoch=self._context.next_epoch(entry.epoch),
            generation=0,  # This counts the opens for writing within an epoch.
        )
        await self._sessions.commit_epoch(entry)
        self._context.on_event(
            "volume_changed_machine", {"volume": entry.id, **holder_fields(entry.holder), "epoch": entry.epoch}
        )
        return entry

    async def refresh(self, volume: int, session_id: str, node: str = "") -> OpenedVolume:
        """Extend a session and issue a new access token for it."""
        entry = self._namespace.find_volume("", volume)
        async with self._context.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            # A session ID is not proof of access, because anyone can construct one. A writer's begins with "w.".
            check_node(entry, node, write=session_id.startswith("w."))
            session = await self._sessions.renew(entry, session_id)
            return self._issue_token(entry, session)

    async def close(self, volume: int, session_id: str) -> None:
        async with self._context.locks.hold(volume):
            await self._sessions.close(volume, session_id)

    def _issue_token(self, entry: EntryRecord, session: SessionRecord, data_key: bytes = b"") -> OpenedVolume:
        expires = self._context.clock.wall() + self._context.config.token_ttl
        token = self._context.signer.sign(
            volume_scope(entry.id), epoch=session.epoch, rights="rw" if session.write else "r", expires=expires
        )
        return OpenedVolume(entry, session, token, data_key)


def _needs_new_epoch(entry: EntryRecord, host: str) -> bool:
    """Return whether a writer on `host` replaces another machine, or would share its epoch with another host."""
    last_machine = entry.hosts[-1] if entry.hosts else ""
    if host and last_machine and host != last_machine:
        return True
    # The remaining cases are changes between a named and an unnamed writer. `generation` is 0 if nobody has opened the
    # volume for writing in this epoch, which the new writer can then use.
    previous_host = "" if entry.has_unnamed_writer else last_machine
    return entry.generation > 0 and host != previous_host


def _check_may_write(entry: EntryRecord, *, shared_node: str, host: str, where: str) -> None:
    if entry.read_only_attach:
        to_holder = f" to {describe_holder(entry.holder)}" if entry.holder else ""
        raise PermissionDenied(
            f"the volume is attached read-only{to_holder}",
            where=where,
            todo="Open it for reading, or attach it for writing",
        )
    if entry.shared and not sharing.is_owner(entry, shared_node, host):
        raise PermissionDenied(
            "cannot open the shared volume for writing: this machine does not own it",
            where=where,
            todo="Attach it as a shared volume, or detach it from all nodes first",
        )
