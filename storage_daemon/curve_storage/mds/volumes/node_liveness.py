"""Track when each node that holds volumes or mounts last contacted the MDS, and fence unresponsive nodes.

Nothing is stored in etcd. Silence is measured from the moment at which this MDS started serving, because no node could
reach it before then. A node makes contact by refreshing a mount, or a *session*, which is one client's open volume.
These refreshes are rare, because a node can have many. One mount or session of each node is therefore asked to refresh
more often, as the node's *heartbeat*. Without it, a short outage could not be told from a long one.

A volume's *holder* is the node that may write to it. A *shared* volume is attached to several nodes, of which at most
one is the holder. Every access token carries the volume's *epoch*. Fencing takes two steps: a new epoch is stored in
etcd, and is then sent to the volume's copysets, which reject older tokens from then on. See `attachment`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EntryRecord, MountRecord, SessionRecord
from curve_storage.mds.volumes import sharing
from curve_storage.mds.volumes.attachment import Attachments
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model.holder import get_node_name
from curve_storage.model.pool_names import is_local_pool

HEARTBEAT_SECONDS = 2.0
_HEARTBEAT_TAKEOVER_SECONDS = 3 * HEARTBEAT_SECONDS
"""How long the sender of a node's heartbeat may be silent before another mount or session takes its place."""


@dataclass(slots=True)
class NodeHoldings:
    """The volumes attached to one node and its mounts, and the seconds since the node last contacted the MDS."""

    silent: float = 0.0
    volumes: list[EntryRecord] = field(default_factory=list)
    mounts: list[MountRecord] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Heartbeat:
    """The latest heartbeat of a node. `sender` is the ID of a mount or a session."""

    sender: int | str
    at: float


class NodeLiveness:
    """Records session and mount refreshes per node, and fences the volumes of nodes that have stopped sending them."""

    def __init__(self, context: MdsContext, sessions: Sessions, attachments: Attachments) -> None:
        self._context = context
        self._sessions = sessions
        self._attachments = attachments
        self._last_seen: dict[str, float] = {}
        self._mount_last_seen: dict[int, float] = {}
        self._heartbeats: dict[str, _Heartbeat] = {}

    def start(self) -> None:
        """Count the silence of every node and mount from now."""
        self._mount_last_seen = dict.fromkeys(self._context.tables.mounts, self._context.clock.monotonic())
        self._last_seen.clear()
        # This enters every node that holds something into `_last_seen`, with the current time.
        self.holdings()

    def extend_deadlines(self, seconds: float) -> None:
        """Do not count the last `seconds` as time without contact from nodes: this MDS was rejecting requests."""
        now = self._context.clock.monotonic()
        self._last_seen = {node: min(now, last_seen + seconds) for node, last_seen in self._last_seen.items()}
        self._mount_last_seen = {mount: min(now, seen + seconds) for mount, seen in self._mount_last_seen.items()}

    def record_contact(self, node: str, sender: int | str) -> int:
        """Record that a mount or session of a node has contacted the MDS.

        Return the milliseconds after which `sender` should repeat it if it is the node's heartbeat, and otherwise 0.
        """
        if not node:
            return 0
        now = self._last_seen[node] = self._context.clock.monotonic()
        last = self._heartbeats.get(node)
        if last is not None and last.sender != sender and now - last.at < _HEARTBEAT_TAKEOVER_SECONDS:
            return 0
        self._heartbeats[node] = _Heartbeat(sender, now)
        return int(1000 * HEARTBEAT_SECONDS)

    def record_mount_contact(self, mount: MountRecord) -> int:
        """Count the refresh of a mount as a sign that it and its node are alive. Returns as `record_contact` does."""
        self._mount_last_seen[mount.id] = self._context.clock.monotonic()
        return self.record_contact(mount.node, mount.id)

    def forget_mount(self, mount_id: int) -> None:
        self._mount_last_seen.pop(mount_id, None)

    def mount_silence(self, mount: MountRecord) -> float:
        """Return the seconds since a mount last contacted this MDS. Its node may be alive although the mount is not."""
        now = self._context.clock.monotonic()
        return now - self._mount_last_seen.setdefault(mount.id, now)

    def record_session_contact(self, entry: EntryRecord, session: SessionRecord, shared_node: str = "") -> int:
        """Count a session refresh as a sign that the volume's node is alive. Returns as `record_contact` does.

        A reader of a volume that is attached for writing does not count, because it may run on any machine. The holder
        does not tell where the client of a shared volume runs, so that client names its node in `shared_node`.
        """
        if shared_node in entry.shared:
            return self.record_contact(shared_node, session.id)
        if session.write or entry.read_only_attach:
            return self.record_contact(get_node_name(entry.holder), session.id)
        return 0

    def holdings(self) -> dict[str, NodeHoldings]:
        """Return the attached volumes and the mounts of each node, by node name.

        For a node that has not contacted this MDS yet, the time without contact is counted from the first such call.
        """
        now = self._context.clock.monotonic()
        result = dict[str, NodeHoldings]()
        for entry in self._context.tables.entries.values():
            if not entry.deleted_ms:
                for node in entry.nodes:
                    result.setdefault(node, NodeHoldings()).volumes.append(entry)
        for mount in self._context.tables.mounts.values():
            # A restore of the metadata finds mounts that the backup lacked. Their node is unknown until they report.
            if mount.node:
                result.setdefault(mount.node, NodeHoldings()).mounts.append(mount)
        self._last_seen = {node: self._last_seen.get(node, now) for node in result}
        self._heartbeats = {node: last for node, last in self._heartbeats.items() if node in result}
        for node, holdings in result.items():
            holdings.silent = now - self._last_seen[node]
        return result

    async def fence(self, node: str, silent: float, volumes: Sequence[int], timeout: float) -> None:
        """Fence those of the given volumes that are attached to an unresponsive node.

        Afterwards the volumes reject the node's writes, but they remain attached to it. The call is idempotent.

        A local volume only gets a new epoch, because its disk is on that node. This ends the node's session, and the
        disk learns of the epoch before anyone can open the volume again.

        Raises:
            FailedPrecondition: The node has been silent for less than `silent` seconds, or for less than two of
                the three intervals at which sessions are refreshed within `session_ttl`.
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        context = self._context
        now = self._context.clock.monotonic()
        deadline = now + timeout
        silence = now - self._last_seen.get(node, now)
        if silence < max(silent, 2 * context.config.session_ttl / 3):
            raise FailedPrecondition(
                f"cannot fence the node: it has been silent for only {silence:.0f} s, counted from its last contact "
                "or from when this MDS started serving",
                where=node,
                todo="Only a node that has stopped responding can be fenced",
            )
        for volume_id in volumes:
            async with context.locks.hold(volume_id):
                entry = context.tables.entries.get(volume_id)
                if entry is None or node not in entry.nodes or entry.deleted_ms:
                    continue
                if entry.shared:
                    entry = sharing.with_fenced_node(entry, node, context.next_epoch(entry.epoch))
                    await self._attachments.commit_sharing(entry, "volume_fenced", node)
                # The generation counts the opens for writing in this epoch. If it is 0, as in a repeated call, there is
                # no writer to lock out.
                elif entry.generation:
                    # Make it look like a fresh attachment: no machine has written (`hosts`), and it began with the new
                    # epoch (`attach_epoch` 0). The lost device knows only an older epoch, and cannot reopen the volume.
                    entry = msgspec.structs.replace(
                        entry, epoch=context.next_epoch(entry.epoch), generation=0, hosts=(), attach_epoch=0
                    )
                    await self._sessions.commit_epoch(entry)
                    context.on_event("volume_fenced", {"volume": volume_id, "node": node, "epoch": entry.epoch})
                # Tell the copysets even without a new epoch, because an earlier call may have failed at this step.
                if not is_local_pool(entry.pool):
                    await self._attachments.fence(entry, max(0.1, deadline - context.clock.monotonic()))
