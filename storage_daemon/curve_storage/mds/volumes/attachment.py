"""Decide who may write to a volume, and fence previous writers.

Attaching a volume to another holder is safe because these steps happen in order, under the volume's lock:

1. The new epoch is committed to etcd.
2. Every copyset that holds a segment of the volume commits the epoch through Raft (the FENCE request).
3. `fenced_epoch` is committed to etcd.
4. Only then does a client receive the new epoch.

If the MDS crashes in between, the next attach, open or segment allocation completes the fencing first.

A release fences nobody, so that it works while chunkservers are down. The former holder can thus still write, which is
harmless until the volume is attached again. That attach fences it.

Two machines can have the same node name, for example a cloned VM, or a replaced node that is still running. A machine
therefore sends its own ID when it opens a volume for writing. If the ID differs from that of the previous writer, the
volume gets a new epoch and is fenced in the same way. The new machine may keep presenting the epoch of its attachment.

The *holder* is the node or component to which a volume is attached. The *epoch* is a number in every access token, and
a copyset rejects tokens with an older one than it has committed. The *generation* is 0 while an epoch is unused. Each
open for writing increases it, and releasing a writable attachment makes it at least 1. A *host* is the ID of a machine.
`EntryRecord.hosts` lists those that have written during this attachment, with the current writer last.

A *shared* volume is attached to several nodes, which `EntryRecord.shared` lists. All may read it, but only its *owner*
may write: the one machine that has last acquired it, whose node is then the holder. Every change of the owner or of the
nodes starts a new epoch. A *standby* volume is held by a replication, and cannot be taken from it even by force.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from curve_storage.errors import FailedPrecondition, Fenced, InUse, InvalidArgument, PermissionDenied
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.records import EntryRecord, SessionRecord, SharedAttachment
from curve_storage.mds.volumes import sharing
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model import standby
from curve_storage.model.holder import Holder, NodeHolder, describe_holder, get_node_name
from curve_storage.untrusted import shell_word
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


def check_node(entry: EntryRecord, node: str, *, write: bool = False) -> None:
    """Check that the calling node may access the volume.

    Before a change, call this under the volume's lock.

    Args:
        entry: The volume.
        node: The node named in the caller's certificate, or "" for an administrator.
        write: Whether the caller needs write access.

    Raises:
        Fenced: The volume is not attached to the node. A node that has lost its attachment gets the same error, and
            so does one that needs write access to a shared volume that it does not own.
        PermissionDenied: Write access is needed, but the attachment is read-only.
    """
    if node in entry.shared:
        if write and entry.holder != NodeHolder(node):
            raise Fenced(
                f"node {node} does not own the shared volume", where=f"volume {entry.id}", todo="Acquire it first"
            )
    elif node and entry.holder != NodeHolder(node):
        raise Fenced(
            f"the volume is not attached to node {node}",
            where=f"volume {entry.id}",
            todo="A node certificate gives access only to volumes that an administrator or the CSI controller "
            "has attached to that node",
        )
    if node and write and entry.read_only_attach:
        raise PermissionDenied(
            f"the volume is attached read-only to node {node}", where=f"volume {entry.id}", todo="Open it for reading"
        )


def _log_fields(holder: Holder | None) -> dict[str, object]:
    """Return the field that names a holder in an event. It is `node` only for a node."""
    if holder is None:
        return {}
    return {"node": holder.name} if isinstance(holder, NodeHolder) else {"holder": describe_holder(holder)}


def _in_use_error(holder: Holder, where: str) -> InUse:
    """Return the error for an attempt to attach a volume that has another holder."""
    if isinstance(holder, NodeHolder):
        remedy = "Detach it from that node first. If the node has failed"
    else:
        remedy = "Wait until it has released the volume. If it has failed"
    return InUse(
        f"the volume is attached to {describe_holder(holder)}",
        where=where,
        todo=f"{remedy}, fence it and take the volume over: curve volume attach {shell_word(where)} --force",
    )


class Attachments:
    """Attaches volumes to holders, opens sessions on them and fences previous writers."""

    def __init__(self, context: MdsContext, caller: CopysetCaller, namespace: Namespace, sessions: Sessions) -> None:
        self._context = context
        self._caller = caller
        self._namespace = namespace
        self._sessions = sessions

    async def attach(
        self,
        path: str,
        entry_id: int,
        *,
        holder: Holder,
        read_only: bool,
        force: bool,
        timeout: float,
        by: str = "",
        from_holder: Holder | None = None,
    ) -> EntryRecord:
        """Attach a volume to a holder, and return the volume once previous writers are fenced.

        Args:
            path: The volume's path. It is ignored if `entry_id` is given.
            entry_id: The volume's ID, or 0.
            holder: The node or component to attach the volume to.
            read_only: Whether to attach it for reading only.
            force: Take the volume over if it is attached to another holder.
            timeout: Seconds to wait for fencing.
            by: The program that requests the attachment and will release it.
            from_holder: Take the volume over from this holder, and from no other. A replication uses this to change the
                holder of its own volumes, so it also works for a standby volume.

        Raises:
            InUse: The volume is shared, or it is attached to another holder and `force` is not set.
            FailedPrecondition: The volume is attached to this holder in the other access mode, is not attached to
                `from_holder`, or is a standby volume.
        """
        entry = self._namespace.find_volume(path, entry_id)
        async with self._context.locks.hold(entry.id):
            entry = self._namespace.find_complete_volume(entry.id)
            where = self._context.tables.path(entry)
            if entry.shared:
                raise InUse(
                    f"the volume is shared by the nodes {', '.join(entry.nodes)}",
                    where=where,
                    todo="Attach it as a shared volume too, or detach it from those nodes first",
                )
            if entry.holder == holder:
                if entry.read_only_attach != read_only:
                    raise FailedPrecondition(
                        f"the volume is attached to {describe_holder(holder)} "
                        f"{'read-only' if entry.read_only_attach else 'for writing'} already",
                        where=where,
                        todo=f"Detach it first: curve volume detach {shell_word(where)}",
                    )
                # This may be the retry of an attach whose fencing did not finish.
                return await self.fence(entry, timeout)
            previous = entry.holder
            if from_holder is None:
                standby.check_not_held(previous, "attach", where)
                if previous is not None and not force:
                    raise _in_use_error(previous, where)
            elif previous != from_holder:
                raise FailedPrecondition(
                    f"cannot take the volume over: it is no longer attached to {describe_holder(from_holder)}",
                    where=where,
                    todo="Retry",
                )
            # `hosts` and `attach_epoch` describe the changes of machine within one attachment, so they start afresh.
            entry = msgspec.structs.replace(
                entry, holder=holder, attached_by=by, read_only_attach=read_only, hosts=(), attach_epoch=0
            )
            # Start a new epoch if anyone may still write with the present one. That is so if the volume is taken from a
            # holder, or if the epoch has been used.
            if previous is not None or entry.generation:
                entry = msgspec.structs.replace(entry, epoch=self._context.next_epoch(entry.epoch), generation=0)
            await self._sessions.commit_epoch(entry)
            taken_from = describe_holder(previous) if previous else ""
            self._context.on_event(
                "volume_attached",
                {"volume": entry.id, **_log_fields(holder), "epoch": entry.epoch, "taken_from": taken_from},
            )
            return await self.fence(entry, timeout)

    async def attach_shared(
        self, path: str, entry_id: int, *, node: str, explicit: bool, read_only: bool, timeout: float, by: str = ""
    ) -> EntryRecord:
        """Attach a volume to a node, in addition to the nodes that share it.

        With `explicit`, the node must ask for ownership before it writes, instead of acquiring it automatically.
        """
        context = self._context
        entry = self._namespace.find_volume(path, entry_id)
        async with context.locks.hold(entry.id):
            entry = self._namespace.find_complete_volume(entry.id)
            standby.check_not_held(entry.holder, "attach", context.tables.path(entry))
            # The client of a shared volume waits for as long as it cannot open it, so a missing key must fail here.
            context.data_key_of(entry)
            wanted = SharedAttachment(context.next_epoch(entry.epoch), explicit, read_only, by)
            entry = sharing.with_attachment(entry, node, wanted, context.tables.path(entry))
            await self.commit_sharing(entry, "volume_attached", node)
            return await self.fence(entry, timeout)

    async def acquire(self, volume: int, *, epoch: int, node: str, host: str, timeout: float) -> EntryRecord:
        """Make a machine the owner of a shared volume, and return the volume once the previous owner is fenced.

        Raises:
            Fenced: `epoch` has ended. This keeps a delayed request from taking the volume from a later owner.
            PermissionDenied: The volume is not shared with the node for writing.
        """
        context = self._context
        async with context.locks.hold(volume):
            entry = self._namespace.find_complete_volume(volume)
            self.check_epoch(entry, epoch)
            event = "volume_reacquired" if sharing.is_owner(entry, node, host) else "volume_acquired"
            entry = sharing.with_owner(entry, node, host, context.next_epoch(entry.epoch), context.tables.path(entry))
            await self.commit_sharing(entry, event, node)
            return await self.fence(entry, timeout)

    async def commit_sharing(self, entry: EntryRecord, event: str, node: str) -> None:
        """Store a shared volume's new owner or attachments with its new epoch, and end the sessions of older epochs.

        The functions of `sharing` return the stored record itself if they change nothing, and nothing happens then. The
        caller must hold the volume's lock.
        """
        if entry is not self._context.tables.entries[entry.id]:
            await self._sessions.commit_epoch(entry)
            self._context.on_event(event, {"volume": entry.id, "node": node, "epoch": entry.epoch})

    async def release(self, path: str, entry_id: int, *, holder: Holder | None) -> EntryRecord:
        """Detach a volume from `holder`, or from any holder if that is None. Do nothing if it is not attached there."""
        entry = self._namespace.find_volume(path, entry_id)
        async with self._context.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            if entry.shared:
                return await self._release_shared(entry, holder)
            if entry.holder is None or holder not in (None, entry.holder):
                return entry
            if holder is None:
                standby.check_not_held(entry.holder, "release", self._context.tables.path(entry))
            self._context.on_event("volume_released", {"volume": entry.id, **_log_fields(entry.holder)})
            # A holder with write access knows the epoch, and could open the volume with it later, even if it has not
            # done so yet. Mark the epoch as used (generation 0 becomes 1), so that the next attach starts a new one.
            generation = entry.generation or int(not entry.read_only_attach)
            return await self._store(entry, holder=None, attached_by="", read_only_attach=False, generation=generation)

    async def _release_shared(self, entry: EntryRecord, holder: Holder | None) -> EntryRecord:
        node = get_node_name(holder)
        # Only nodes share volumes. The empty name of any other holder would stand for all nodes below.
        if holder is not None and not node:
            return entry
        # The next client that opens the volume fences the old epoch, so detaching needs no chunkserver.
        entry = sharing.without_attachment(entry, node, self._context.next_epoch(entry.epoch))
        await self.commit_sharing(entry, "volume_released", node)
        return entry

    async def _store(self, entry: EntryRecord, **changes: object) -> EntryRecord:
        entry = msgspec.structs.replace(entry, **changes)
        await self._context.state.commit(entry)
        return entry

    async def fence(self, entry: EntryRecord, timeout: float) -> EntryRecord:
        """Fence previous writers by sending the volume's epoch to every copyset that holds one of its segments.

        Success is recorded in `fenced_epoch`, and the updated volume is returned. The caller must hold the volume's
        lock.
        """
        if entry.fenced_epoch >= entry.epoch:
            return entry
        copysets = sorted(self._context.tables.segments_of(entry.id).copysets())
        if copysets:
            limit = min(timeout, self._context.config.fence_timeout)
            try:
                await self._caller.fence(entry.id, entry.epoch, copysets, limit)
            except Fenced as error:
                raise FailedPrecondition(
                    f"cannot fence the volume at epoch {entry.epoch}: chunkservers know a newer writer than the "
                    f"metadata does: {error.what}",
                    where=self._context.tables.path(entry),
                    todo="The metadata in etcd is older than the data. See `metadata_outdated` in the "
                    "troubleshooting guide",
                ) from error
        return await self._store(entry, fenced_epoch=entry.epoch)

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
            opener: See `Sessions.open`.
            attempt: See `Sessions.open`.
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
            self.check_epoch(entry, self._effective_epoch(entry, epoch, host))
            # Only the replication may open a standby volume, and it presents the epoch of its attachment.
            if not epoch:
                standby.check_not_held(entry.holder, "open", where)
            if write and entry.read_only_attach:
                to_holder = f" to {describe_holder(entry.holder)}" if entry.holder else ""
                raise PermissionDenied(
                    f"the volume is attached read-only{to_holder}",
                    where=where,
                    todo="Open it for reading, or attach it for writing",
                )
            if write and entry.shared and not sharing.is_owner(entry, shared_node, host):
                raise PermissionDenied(
                    "cannot open the shared volume for writing: this machine does not own it",
                    where=where,
                    todo="Attach it as a shared volume, or detach it from all nodes first",
                )
            data_key = self._context.data_key_of(entry) if with_key else b""
            # Record the node's first use of its shared attachment; later calls return `entry` itself. If the node is
            # lost, only a used attachment has to be fenced.
            if (opened := sharing.with_opened(entry, shared_node)) is not entry:
                entry = await self._store(opened)
            # A machine other than the current writer, or the first one of this attachment, wants to write.
            if write and host and entry.hosts[-1:] != (host,):
                entry = await self._switch_host(entry, host)
            entry = await self.fence(entry, timeout)
            entry, session = await self._sessions.open(
                entry, write=write, client=client, opener=opener, attempt=attempt
            )
            return self._issue_token(entry, session, data_key)

    def _effective_epoch(self, entry: EntryRecord, epoch: int, host: str) -> int:
        """Return the fencing epoch to validate for a client that opens a volume with `epoch`.

        A client presents the epoch that it got with its attachment. Two events start a new epoch without ending the
        attachment: a change of the writing machine, and a restore of the metadata from a backup. Both save the
        attachment's first epoch in `attach_epoch`, so that the client's epoch can still pass for the current one.

        For example, a volume is attached at epoch 5, and machine A writes to it. Machine B has the same node name and
        opens it. Now the epoch is 6, `attach_epoch` is 5, and `hosts` is (A, B):

            Machine    Presents  Result
            B          5 or 0    6
            A          5 or 0    Fenced, because B has replaced it
            not named  5         5, which the caller rejects: the client could be A
            B          4         4, which the caller rejects: it is from an earlier attachment

        Raises:
            Fenced: Another machine with the same node name has taken the volume over from this one.
        """
        if host in entry.hosts[:-1] and epoch < entry.epoch:
            raise Fenced(
                f"another machine with the same node name ({get_node_name(entry.holder) or 'unknown'}) has taken the "
                "volume over",
                where=self._context.tables.path(entry),
                todo="Give each node a unique name. To use the volume on this machine again, run "
                "`curve volume release` and attach it",
            )
        is_earlier_in_attachment = 0 < entry.attach_epoch <= epoch < entry.epoch
        # The client must name its machine, to show that it was not replaced. Without recorded hosts, nobody was.
        may_continue = is_earlier_in_attachment and bool(host or not entry.hosts)
        return entry.epoch if may_continue or not epoch else epoch

    async def _switch_host(self, entry: EntryRecord, host: str) -> EntryRecord:
        """Record `host` as the writing machine, and start a new epoch if another machine was writing before."""
        hosts = (*(each for each in entry.hosts if each != host), host)[-_MAX_REMEMBERED_HOSTS:]
        if not entry.hosts:
            # The caller commits this change together with the new session.
            return msgspec.structs.replace(entry, hosts=hosts)
        entry = msgspec.structs.replace(
            entry,
            hosts=hosts,
            attach_epoch=entry.attach_epoch or entry.epoch,
            epoch=self._context.next_epoch(entry.epoch),
            generation=0,
        )
        await self._sessions.commit_epoch(entry)
        self._context.on_event(
            "volume_changed_machine", {"volume": entry.id, **_log_fields(entry.holder), "epoch": entry.epoch}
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

    def check_epoch(self, entry: EntryRecord, epoch: int) -> None:
        """Raise Fenced if `epoch` is older than the volume's epoch, or InvalidArgument if it is newer."""
        where = self._context.tables.path(entry)
        if epoch < entry.epoch:
            holder = f", now attached to {describe_holder(entry.holder)}" if entry.holder else ""
            raise Fenced(
                f"epoch {epoch} is stale: the volume is at epoch {entry.epoch}{holder}",
                where=where,
                todo="Attach the volume again to get the current epoch",
            )
        if epoch > entry.epoch:
            raise InvalidArgument(
                f"the volume never had epoch {epoch}; its current attachment epoch is {entry.epoch}",
                where=where,
                todo="",
            )

    def _issue_token(self, entry: EntryRecord, session: SessionRecord, data_key: bytes = b"") -> OpenedVolume:
        expires = self._context.clock.wall() + self._context.config.token_ttl
        token = self._context.signer.sign(
            volume_scope(entry.id), epoch=session.epoch, rights="rw" if session.write else "r", expires=expires
        )
        return OpenedVolume(entry, session, token, data_key)
