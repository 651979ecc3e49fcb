"""Track when each node that holds volumes or mounts last contacted the MDS, and fence unresponsive nodes.

Nothing is stored in etcd. Silence is measured from the moment at which this MDS started serving, because no node could
reach it before then.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.context import Core
from curve_storage.mds.state.records import Entry, MountRecord, Session
from curve_storage.mds.volumes.attachment import Attachments
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.objectstore.protocol import address_of


@dataclass(slots=True)
class Holder:
    """The volumes and mounts that one node holds, and the seconds since it last refreshed any of them."""

    silent: float = 0.0
    volumes: list[Entry] = field(default_factory=list)
    mounts: list[MountRecord] = field(default_factory=list)


class Presence:
    """Records session and mount refreshes per node, and fences the volumes of nodes that have stopped sending them."""

    def __init__(self, core: Core, sessions: Sessions, attachments: Attachments) -> None:
        self._core = core
        self._sessions = sessions
        self._attachments = attachments
        self._heard: dict[str, float] = {}

    def start(self) -> None:
        self._heard.clear()
        self.holders()

    def excuse(self, seconds: float) -> None:
        """Do not count the last `seconds` as silence, because this MDS was not accepting requests."""
        now = self._core.clock.monotonic()
        self._heard = {node: min(now, heard + seconds) for node, heard in self._heard.items()}

    def hear(self, node: str) -> None:
        if node:
            self._heard[node] = self._core.clock.monotonic()

    def hear_session(self, entry: Entry, session: Session) -> None:
        """Count a session refresh as a sign that the volume's node is alive.

        A reader of a volume that is attached for writing does not count, because it may run on any machine.
        """
        if session.write or entry.read_only_attach:
            self.hear(entry.attached_node)

    def holders(self) -> dict[str, Holder]:
        """Return what each node holds. For a node that has never been seen, the silence starts with this call."""
        now, found = self._core.clock.monotonic(), dict[str, Holder]()
        for entry in self._core.tables.entries.values():
            # An attachment that holds an object server's address does not belong to a node.
            if entry.attached_node and not entry.deleted_ms and not address_of(entry.attached_node):
                found.setdefault(entry.attached_node, Holder()).volumes.append(entry)
        for mount in self._core.tables.mounts.values():
            found.setdefault(mount.node, Holder()).mounts.append(mount)
        self._heard = {node: self._heard.get(node, now) for node in found}
        for node, holder in found.items():
            holder.silent = now - self._heard[node]
        return found

    async def fence(self, node: str, silent: float, volumes: Sequence[int], timeout: float) -> None:
        """Fence those of the given volumes that are attached to an unresponsive node.

        Afterwards the volumes reject the node's writes, but they remain attached to it. The call is idempotent.

        Raises:
            FailedPrecondition: The node has been silent for less than `silent` seconds or less than `session_ttl`.
            Unavailable: A copyset cannot be reached within `timeout` seconds.
        """
        core, now = self._core, self._core.clock.monotonic()
        deadline, silence = now + timeout, now - self._heard.get(node, now)
        if silence < max(silent, core.config.session_ttl):
            raise FailedPrecondition(
                f"cannot fence the node: it has been silent for only {silence:.0f} s, counted from its last contact "
                "or from when this MDS started serving",
                where=node,
                todo="Only a node that has stopped responding can be fenced",
            )
        for number in volumes:
            async with core.locks.hold(number):
                entry = core.tables.entries.get(number)
                if entry is None or entry.attached_node != node or entry.deleted_ms:
                    continue
                # Generation 0 means that nobody has written in this epoch, so no new epoch is needed.
                if entry.generation:
                    entry = msgspec.structs.replace(
                        entry, epoch=core.later_than(entry.epoch), generation=0, hosts=(), attach_epoch=0
                    )
                    await self._sessions.commit_epoch(entry)
                    core.on_event("volume_fenced", {"volume": number, "node": node, "epoch": entry.epoch})
                await self._attachments.fence(entry, max(0.1, deadline - core.clock.monotonic()))
