"""Attach, release, open, refresh, close: who may write a volume, and the fencing of who no longer may.

The order is what makes it safe. Attaching elsewhere: the new epoch is durable; every copyset that holds a segment of
the volume has the epoch (FENCE, through raft); that this is so is durable (`fenced_epoch`); only then is anybody
told. If the MDS dies in between, whoever attaches, opens or allocates next does the missing fencing first. All under
the volume's lock.

Two machines may have one node name: a node that was replaced while the old one still runs, a cloned VM. So a machine
says who it is when it opens a volume for writing, and another one than before gets a new epoch, fenced in the same way.
It may go on naming the epoch that it was attached with.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from curve_storage.errors import FailedPrecondition, Fenced, InUse, InvalidArgument, PermissionDenied, Unavailable
from curve_storage.mds.context import Core
from curve_storage.mds.state.records import Entry, Session
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions

_KNOWN_HOSTS = 8
_BY = "attached-by"


def attached_by(entry: Entry) -> str:
    """Who has made its attachment, '' when that was not told. The label names the node, too: older versions leave it
    as it is when they attach."""
    by, _, node = entry.labels.get(_BY, "").partition("@")
    return by if node == entry.attached_node else ""


def _labels(entry: Entry, by: str = "", node: str = "") -> dict[str, str]:
    others = {name: value for name, value in entry.labels.items() if name != _BY}
    return {**others, _BY: f"{by}@{node}"} if by else others


@dataclass(frozen=True, slots=True)
class Opened:
    entry: Entry
    session: Session
    token: bytes
    token_expires_ms: int


def check_node(entry: Entry, node: str, *, write: bool = False) -> None:
    """node: whose certificate asks, empty for an administrator. Raises Fenced unless the volume is attached to it, as
    to any node that has lost one; PermissionDenied. Before a change: under the volume's lock."""
    if node and entry.attached_node != node:
        raise Fenced(
            f"the volume is not attached to node {node}",
            where=f"volume {entry.id}",
            todo="A node's certificate reaches only what an administrator or the CSI controller has attached to it",
        )
    if node and write and entry.read_only_attach:
        raise PermissionDenied(
            f"the volume is attached read-only to node {node}", where=f"volume {entry.id}", todo="Open it for reading"
        )


class Attachments:
    def __init__(self, core: Core, namespace: Namespace, sessions: Sessions) -> None:
        self._core = core
        self._namespace = namespace
        self._sessions = sessions

    async def attach(
        self, path: str, entry_id: int, *, node: str, read_only: bool, force: bool, timeout: float, by: str = ""
    ) -> Entry:
        if not node:
            raise InvalidArgument("the node to attach to is not given", where=path, todo="Give its name")
        entry = self._namespace.find_volume(path, entry_id)
        async with self._core.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            where = self._core.tables.path(entry)
            if entry.attached_node == node:
                if entry.read_only_attach != read_only:
                    raise FailedPrecondition(
                        f"the volume is attached to node {node} "
                        f"{'read-only' if entry.read_only_attach else 'for writing'} already",
                        where=where,
                        todo="Detach it first",
                    )
                return await self.fence(entry, timeout)
            # After a restore the node may be one that has released it since: it counts once it opens the volume.
            doubtful = entry.attach_epoch and not entry.generation and not self._sessions.of(entry.id)
            if entry.attached_node and not (force or (doubtful and self._older_than_restore(entry))):
                raise InUse(
                    f"the volume is attached to node {entry.attached_node}",
                    where=where,
                    todo="Detach it there first; if that node is lost, attach with force: it is fenced then",
                )
            previous = entry.attached_node
            changes: dict[str, object] = {
                "attached_node": node, "read_only_attach": read_only, "hosts": (), "attach_epoch": 0,
                "labels": _labels(entry, by, node),
            }  # fmt: skip
            # Whoever wrote in this epoch, here or elsewhere, must not write beside the new holder. An epoch in which
            # nobody ever opened the volume for writing needs no end, unless a restore has forgotten that.
            if previous or entry.generation or self._older_than_restore(entry):
                changes |= {"epoch": self._core.later_than(entry.epoch), "generation": 0}
            entry = msgspec.structs.replace(entry, **changes)
            await self._sessions.commit_epoch(entry)
            self._core.on_event(
                "volume_attached", {"volume": entry.id, "node": node, "epoch": entry.epoch, "taken_from": previous}
            )
            return await self.fence(entry, timeout)

    async def release(self, path: str, entry_id: int, *, node: str) -> Entry:
        entry = self._namespace.find_volume(path, entry_id)
        async with self._core.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            if not entry.attached_node or (node and node != entry.attached_node):
                return entry
            self._core.on_event("volume_released", {"volume": entry.id, "node": entry.attached_node})
            # It was told the epoch and may yet open with it, so that counts as used: the next attachment ends it.
            generation = entry.generation or int(not entry.read_only_attach)
            return await self._store(
                entry, attached_node="", read_only_attach=False, labels=_labels(entry), generation=generation
            )

    async def _store(self, entry: Entry, **changes: object) -> Entry:
        entry = msgspec.structs.replace(entry, **changes)
        await self._core.state.commit(entry)
        return entry

    async def fence(self, entry: Entry, timeout: float) -> Entry:
        """Under the volume's lock: every copyset with a segment of the volume has its epoch when this returns."""
        if entry.fenced_epoch >= entry.epoch:
            return entry
        copysets = sorted(self._core.tables.volume_copysets.get(entry.id, ()))
        if copysets:
            if self._core.fencer is None:
                raise Unavailable("this MDS cannot reach chunkservers", todo="Repeat the request")
            limit = min(timeout, self._core.config.fence_timeout)
            try:
                await self._core.fencer.fence(entry.id, entry.epoch, copysets, limit)
            except Fenced as error:
                raise FailedPrecondition(
                    f"chunkservers know a newer writer of the volume than the metadata do (epoch {entry.epoch}): "
                    f"{error.what}",
                    where=self._core.tables.path(entry),
                    todo="The metadata in etcd are older than the data: see troubleshooting, `metadata_outdated`",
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
        level: int = 0,
        node: str = "",
    ) -> Opened:
        """opener, attempt: see `Sessions.open`. host: identity of the machine, empty: not told. node: `check_node`."""
        entry = self._namespace.find_volume(path, entry_id)
        async with self._core.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            check_node(entry, node)
            where = self._core.tables.path(entry)
            if entry.epoch < epoch <= self._core.later_than(entry.epoch) and self._unused_since_restore(entry):
                entry = await self._store(entry, epoch=epoch, generation=0, hosts=(), attach_epoch=0)
            self.check_epoch(entry, self._meant_epoch(entry, epoch, host))
            if write and entry.read_only_attach:
                raise PermissionDenied(
                    f"the volume is attached read-only to node {entry.attached_node}",
                    where=where,
                    todo="Open it for reading, or attach it for writing",
                )
            if write and host and entry.hosts[-1:] != (host,):
                entry = await self._hand_to(entry, host)
            entry = await self.fence(entry, timeout)
            entry, session = await self._sessions.open(
                entry, write=write, client=client, opener=opener, attempt=attempt, level=level
            )
            return self._grant(entry, session)

    def _unused_since_restore(self, entry: Entry) -> bool:
        """An attachment after the backup has left no trace in copysets when the volume has no segment."""
        tables = self._core.tables
        return self._older_than_restore(entry) and not tables.segments.get(entry.id) and not self._sessions.of(entry.id)

    def _older_than_restore(self, entry: Entry) -> bool:
        cluster = self._core.tables.cluster
        return cluster is not None and bool(cluster.restored_ms) and entry.created_ms < cluster.restored_ms

    def _meant_epoch(self, entry: Entry, epoch: int, host: str) -> int:
        """The present one for who was attached with an epoch that has ended only because another machine took over,
        or for a restore. Raises Fenced for the machine from which it was taken."""
        if host in entry.hosts[:-1] and epoch < entry.epoch:
            raise Fenced(
                f"another machine that is also called {entry.attached_node or 'so'} has taken the volume over",
                where=self._core.tables.path(entry),
                todo="Give each node a name of its own; to use the volume here again, release and attach it",
            )
        own = bool(host or not entry.hosts) and 0 < entry.attach_epoch <= epoch < entry.epoch
        return entry.epoch if own or not epoch else epoch

    async def _hand_to(self, entry: Entry, host: str) -> Entry:
        """Another machine than before writes from now on."""
        hosts = (*(each for each in entry.hosts if each != host), host)[-_KNOWN_HOSTS:]
        if not entry.hosts:
            return msgspec.structs.replace(entry, hosts=hosts)  # stored with the session
        entry = msgspec.structs.replace(
            entry,
            hosts=hosts,
            attach_epoch=entry.attach_epoch or entry.epoch,
            epoch=self._core.later_than(entry.epoch),
            generation=0,
        )
        await self._sessions.commit_epoch(entry)
        self._core.on_event(
            "volume_changed_machine", {"volume": entry.id, "node": entry.attached_node, "epoch": entry.epoch}
        )
        return entry

    async def refresh(self, volume: int, session_id: str, node: str = "") -> Opened:
        entry = self._namespace.find_volume("", volume)
        async with self._core.locks.hold(entry.id):
            entry = self._namespace.find_volume("", entry.id)
            check_node(entry, node, write=session_id.startswith("w."))  # anybody can make up the id of a session
            return self._grant(entry, await self._sessions.renew(entry, session_id))

    async def close(self, volume: int, session_id: str) -> None:
        async with self._core.locks.hold(volume):
            await self._sessions.close(volume, session_id)

    def check_epoch(self, entry: Entry, epoch: int) -> None:
        where = self._core.tables.path(entry)
        if epoch < entry.epoch:
            holder = f", now attached to node {entry.attached_node}" if entry.attached_node else ""
            raise Fenced(
                f"epoch {epoch} is over, the volume is at epoch {entry.epoch}{holder}",
                where=where,
                todo="Attach the volume again to get the present epoch",
            )
        if epoch > entry.epoch:
            raise InvalidArgument(f"the volume never had epoch {epoch}, it is at {entry.epoch}", where=where, todo="")

    def _grant(self, entry: Entry, session: Session) -> Opened:
        expires = self._core.clock.wall() + self._core.config.token_ttl
        token = self._core.signer.sign(
            f"volume:{entry.id}", epoch=session.epoch, rights="rw" if session.write else "r", expires=expires
        )
        return Opened(entry, session, token, int(expires * 1000))
