"""Attach volumes to their holders, and fence previous writers.

The *holder* is the node or component to which a volume is attached. The *epoch* is a number in every access token. To
*fence* a volume is to make its copysets reject the tokens of older epochs. Attaching a volume to another holder is safe
because these steps happen in order, under the volume's lock:

1. The new epoch is committed to etcd.
2. Every copyset that holds a segment of the volume commits the epoch through Raft (the FENCE request).
3. `fenced_epoch` is committed to etcd.
4. Only then does a client receive the new epoch.

If the MDS crashes in between, the next attach, open or segment allocation completes the fencing first.

A release fences nobody, so that it works while chunkservers are down. The former holder can thus still write, which is
harmless until the volume is attached again.

A *shared* volume is attached to several nodes, which `EntryRecord.shared` lists. All may read it, but only its *owner*
may write: the one machine that has last acquired it, whose node is then the holder. A *standby* volume is held by a
replication, and cannot be taken from it even by force.
"""

import msgspec

from curve_storage.errors import FailedPrecondition, Fenced, InUse, InvalidArgument, PermissionDenied, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller, Precondition
from curve_storage.mds.state.records import EntryRecord, SharedAttachment
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.volumes import sharing
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model import standby
from curve_storage.model.holder import Holder, NodeHolder, describe_holder, get_node_name
from curve_storage.untrusted import shell_word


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


def holder_fields(holder: Holder | None) -> dict[str, object]:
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


def _check_may_take(previous: Holder | None, *, force: bool, from_holder: Holder | None, where: str) -> None:
    """Raise an error unless a request may take a volume from its `previous` holder."""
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


def check_repaired(tables: Tables, entry: EntryRecord) -> None:
    """Raise Unavailable while the survivor of a rescue may lack a volume's chunks, which would read as zeros."""
    if entry.needs_repair:
        raise Unavailable(
            "cannot use the volume yet: a rescue of its copysets has not finished",
            where=tables.path(entry),
            todo="Retry. If this lasts, see `curve rescue`",
        )


def require_repaired(tables: Tables, volume: int) -> Precondition:
    """Return the precondition of a request that discards, copies or shares a volume's data in its copysets.

    Until the repair, the survivor of a rescue may lack the snapshots and clones that such a request relies on. One that
    was already waiting for a leader would be the first to reach it, so a check before the request is not enough.
    """

    def check() -> None:
        if (entry := tables.entries.get(volume)) is not None:
            check_repaired(tables, entry)

    return check


class Attachments:
    """Attaches volumes to holders, releases them and fences previous writers."""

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
            _check_may_take(previous, force=force, from_holder=from_holder, where=where)
            # `hosts` and `attach_epoch` record which machines have written during one attachment, so they start afresh.
            entry = msgspec.structs.replace(
                entry, holder=holder, attached_by=by, read_only_attach=read_only, hosts=(), attach_epoch=0
            )
            # Even an epoch that looks unused is not handed out, because etcd may have lost an attachment.
            entry = msgspec.structs.replace(entry, epoch=self._context.next_epoch(entry.epoch), generation=0)
            await self._sessions.commit_epoch(entry)
            taken_from = describe_holder(previous) if previous else ""
            self._context.on_event(
                "volume_attached",
                {"volume": entry.id, **holder_fields(holder), "epoch": entry.epoch, "taken_from": taken_from},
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
            self._context.on_event("volume_released", {"volume": entry.id, **holder_fields(entry.holder)})
            return await self._store(entry, holder=None, attached_by="", read_only_attach=False)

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
        check_repaired(self._context.tables, entry)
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
