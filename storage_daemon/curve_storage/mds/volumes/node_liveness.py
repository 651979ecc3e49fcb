"""When each node that holds volumes or mounts was last heard, and the fencing of one that is silent.

Nothing of it is stored: silence counts from the moment at which this MDS began to serve, for before that nobody could
have been heard here.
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
    """silent: seconds since any of its volumes or mounts was heard."""

    silent: float = 0.0
    volumes: list[Entry] = field(default_factory=list)
    mounts: list[MountRecord] = field(default_factory=list)


class Presence:
    def __init__(self, core: Core, sessions: Sessions, attachments: Attachments) -> None:
        self._core = core
        self._sessions = sessions
        self._attachments = attachments
        self._heard: dict[str, float] = {}

    def start(self) -> None:
        self._heard.clear()
        self.holders()

    def excuse(self, seconds: float) -> None:
        """The last so many seconds are nobody's silence: this MDS did not listen."""
        now = self._core.clock.monotonic()
        self._heard = {node: min(now, heard + seconds) for node, heard in self._heard.items()}

    def hear(self, node: str) -> None:
        if node:
            self._heard[node] = self._core.clock.monotonic()

    def hear_session(self, entry: Entry, session: Session) -> None:
        """Anybody may read a volume that a node has for writing: that says nothing of the node."""
        if session.write or entry.read_only_attach:
            self.hear(entry.attached_node)

    def holders(self) -> dict[str, Holder]:
        """By node. The silence of one that was never heard begins when it is first found here."""
        now, found = self._core.clock.monotonic(), dict[str, Holder]()
        for entry in self._core.tables.entries.values():
            if entry.attached_node and not entry.deleted_ms and not address_of(entry.attached_node):  # no node
                found.setdefault(entry.attached_node, Holder()).volumes.append(entry)
        for mount in self._core.tables.mounts.values():
            found.setdefault(mount.node, Holder()).mounts.append(mount)
        self._heard = {node: self._heard.get(node, now) for node in found}
        for node, holder in found.items():
            holder.silent = now - self._heard[node]
        return found

    async def fence(self, node: str, silent: float, volumes: Sequence[int], timeout: float) -> None:
        """Of these volumes, those that the node holds take no write of it any more when this returns; it stays their
        holder. May be repeated. silent: seconds for which it must not have been heard, at least `session_ttl`.
        Raises FailedPrecondition when it was, Unavailable when a copyset cannot be reached."""
        core, now = self._core, self._core.clock.monotonic()
        deadline, silence = now + timeout, now - self._heard.get(node, now)
        if silence < max(silent, core.config.session_ttl):
            raise FailedPrecondition(
                f"the node was heard {silence:.0f} s ago, or this MDS has not listened for longer",
                where=node,
                todo="Only a silent node is fenced",
            )
        for number in volumes:
            async with core.locks.hold(number):
                entry = core.tables.entries.get(number)
                if entry is None or entry.attached_node != node or entry.deleted_ms:
                    continue
                if entry.generation:  # else nobody has written in this epoch
                    entry = msgspec.structs.replace(
                        entry, epoch=core.later_than(entry.epoch), generation=0, hosts=(), attach_epoch=0
                    )
                    await self._sessions.commit_epoch(entry)
                    core.on_event("volume_fenced", {"volume": number, "node": node, "epoch": entry.epoch})
                await self._attachments.fence(entry, max(0.1, deadline - core.clock.monotonic()))
