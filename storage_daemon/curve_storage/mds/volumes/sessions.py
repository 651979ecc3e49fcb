"""Sessions, which record the clients that have a volume open.

Sessions are stored in etcd, so that they survive a leader change; only their deadlines are kept in memory. A session ID
encodes the access mode, the epoch and the generation (`w.<epoch>.<generation>.<random>`). An expired session, for
example of a client that was paused for longer than the TTL, can therefore be renewed as long as no newer writer has
opened the volume.

The *epoch* increases when the volume passes to another node or machine, and ends all earlier sessions. The *generation*
increases within an epoch each time the volume is opened for writing, and ends only the sessions of earlier writers.
It starts again at 0 in each epoch, so the two are compared as a pair. A session that has been ended in either way is
*outdated*. That follows from the volume's record alone, so it cannot be renewed even if its own record still exists.

A writer counts its mutations, and reports the count with each renewal. Together with the epoch and the generation, that
is the volume's *content version*, by which a replication recognizes an idle volume without asking its copysets. A
writer is *lost* if its session has expired or was replaced. It reports nothing, but can write until its token expires,
because a copyset learns of a higher generation only from the writes that carry it.
"""

from dataclasses import dataclass

import msgspec

from curve_storage.errors import Aborted, Fenced, InvalidArgument
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EntryRecord, SessionRecord
from curve_storage.mds.state.store import MAX_CHANGES

_EPOCH_LIMIT = 1 << 64
_GENERATION_LIMIT = 1 << 32


@dataclass(frozen=True, slots=True)
class ContentVersion:
    """A text that changes with every write to a volume, and the monotonic time at which the volume had that version."""

    text: str
    at: float


class Sessions:
    """Opens, renews and expires the sessions of all volumes."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        self._deadlines: dict[str, float] = {}
        # What each writer has reported with its latest renewal, by session ID.
        self._versions: dict[str, ContentVersion] = {}

    def start(self) -> None:
        """Give every session a full TTL at the start of a term, because clients could not renew during the failover."""
        for sessions in self._context.tables.sessions.values():
            for session in sessions.values():
                self._touch(session)

    def extend_deadlines(self, seconds: float) -> None:
        """Extend all deadlines by `seconds`, during which this MDS was not accepting renewals."""
        latest = self._context.clock.monotonic() + self._context.config.session_ttl
        self._deadlines = {one: min(latest, deadline + seconds) for one, deadline in self._deadlines.items()}

    def _touch(self, session: SessionRecord) -> None:
        self._deadlines[session.id] = self._context.clock.monotonic() + self._context.config.session_ttl

    def live_sessions(self, volume: int) -> list[SessionRecord]:
        """Return the volume's sessions that have not expired."""
        now = self._context.clock.monotonic()
        known = self._context.tables.sessions.get(volume, {})
        return [s for s in known.values() if self._deadlines.get(s.id, 0.0) > now]

    def live_writers(self, volume: int) -> list[SessionRecord]:
        return [s for s in self.live_sessions(volume) if s.write]

    def record_mutations(self, session: SessionRecord, counter: int, at: float) -> None:
        """Remember the `mutation_counter` of a renewal that has arrived at the monotonic time `at`."""
        if counter and session.write and session.id in self._deadlines:
            self._versions[session.id] = ContentVersion(str(counter), at)
        else:
            self._versions.pop(session.id, None)

    def find_content_version(self, entry: EntryRecord) -> ContentVersion | None:
        """Return a volume's content version, or None if it is deleted or a writer may be changing it unnoticed."""
        # The writers of earlier epochs have no sessions, but can write until they are fenced.
        if entry.fenced_epoch < entry.epoch or entry.is_deleted:
            return None
        if self._context.now_ms() < entry.lost_writer_until_ms:
            return None
        # A rollback starts a new epoch.
        prefix = f"{entry.size}.{entry.epoch}.{entry.generation}"
        if writers := self._list_writers(entry):
            reported = self._versions.get(writers[0].id) if len(writers) == 1 else None
            return ContentVersion(f"{prefix}.{reported.text}", reported.at) if reported else None
        return ContentVersion(f"{prefix}.closed", self._context.clock.monotonic())

    def _list_writers(self, entry: EntryRecord) -> list[SessionRecord]:
        """Return the sessions of the volume's present epoch and generation that may write."""
        sessions = self._context.tables.sessions.get(entry.id, {}).values()
        return [each for each in sessions if each.write and not self._is_outdated(each, entry)]

    def _with_lost_writer(self, entry: EntryRecord) -> EntryRecord:
        """Return the volume, marked as having no content version for as long as a lost writer's token may be valid."""
        # Twice the lifetime of a token allows for chunkservers whose clocks are behind.
        until_ms = self._context.now_ms() + int(2 * self._context.config.token_ttl * 1000)
        return msgspec.structs.replace(entry, lost_writer_until_ms=until_ms)

    def count(self) -> int:
        return sum(len(s) for s in self._context.tables.sessions.values())

    async def open(
        self, entry: EntryRecord, *, write: bool, client: str, opener: int = 0, attempt: int = 0
    ) -> tuple[EntryRecord, SessionRecord]:
        """Create a session, and return it with the updated volume. The caller must hold the volume's lock.

        A writer increases the generation and ends the sessions of older writers in the same transaction, so the
        generation is durable before any client learns it.

        `opener` identifies the client and `attempt` numbers its attempts. A retry of the same attempt returns the same
        session.

        Raises:
            Aborted: This is a delayed attempt that the client has abandoned. A new generation would fence the session
                of its later attempt.
        """
        present = self._writer_of(entry, opener) if write and opener else None
        if present is not None and attempt < present.attempt:
            raise Aborted(
                f"attempt {attempt} to open the volume came after attempt {present.attempt} of the same client",
                where=self._context.tables.path(entry),
                todo="Open the volume again",
            )
        if present is not None and attempt == present.attempt:
            self._touch(present)
            return entry, present
        if write:
            if self._list_writers(entry):
                entry = self._with_lost_writer(entry)
            # Generations, like epochs, follow the clock, so that none is issued twice even if etcd loses changes.
            entry = msgspec.structs.replace(entry, generation=self._context.next_version(entry.generation))
        token = f"{self._context.rng.getrandbits(64):016x}"
        session = SessionRecord(
            id=f"{'w' if write else 'r'}.{entry.epoch}.{entry.generation}.{token}",
            volume=entry.id,
            write=write,
            epoch=entry.epoch,
            generation=entry.generation,
            client=client,
            opener=opener,
            attempt=attempt,
        )
        old = [s for s in self._context.tables.sessions.get(entry.id, {}).values() if self._is_outdated(s, entry)]
        # The volume and the new session take two changes of the transaction. Old sessions that do not fit expire later.
        old = old[: MAX_CHANGES - 2]
        if write:
            await self._context.state.commit(entry, session, delete=old)
        else:
            await self._context.state.commit(session, delete=old)
        self._touch(session)
        self._drop_deadlines(old)
        return entry, session

    def _writer_of(self, entry: EntryRecord, opener: int) -> SessionRecord | None:
        """Return the session of the volume's current writer if it belongs to `opener`."""
        return next((each for each in self._list_writers(entry) if each.opener == opener), None)

    def _is_outdated(self, session: SessionRecord, entry: EntryRecord) -> bool:
        return session.epoch < entry.epoch or (session.write and session.generation < entry.generation)

    def _drop_deadlines(self, sessions: list[SessionRecord]) -> None:
        for session in sessions:
            self._deadlines.pop(session.id, None)
            self._versions.pop(session.id, None)

    async def commit_epoch(self, entry: EntryRecord) -> None:
        """Commit a volume's new epoch, and end the sessions of older epochs in the same transaction."""
        old = [s for s in self._context.tables.sessions.get(entry.id, {}).values() if s.epoch < entry.epoch]
        old = old[: MAX_CHANGES - 1]
        await self._context.state.commit(entry, delete=old)
        self._drop_deadlines(old)

    async def drop_all(self, volume: int, entry: EntryRecord) -> None:
        """Commit a deleted volume's record, and end its sessions in the same transaction."""
        old = list(self._context.tables.sessions.get(volume, {}).values())[: MAX_CHANGES - 1]
        await self._context.state.commit(entry, delete=old)
        self._drop_deadlines(old)

    async def renew(self, entry: EntryRecord, session_id: str) -> SessionRecord:
        """Extend a session, recreating it if it has expired. The caller must hold the volume's lock.

        Raises:
            Fenced: A newer writer or epoch has taken over.
        """
        session = self._context.tables.sessions.get(entry.id, {}).get(session_id)
        if session is None:
            session = self.parse(entry, session_id)
            if (session.epoch, session.generation) > (entry.epoch, entry.generation):
                # The session comes from an earlier cluster at this address, or from changes that etcd has lost.
                raise Fenced(
                    f"the session has epoch {session.epoch} and generation {session.generation}, which this cluster "
                    f"has not issued: the volume is at epoch {entry.epoch} and generation {entry.generation}",
                    where=self._context.tables.path(entry),
                    todo="Stop using this session, and reopen the volume on the node that should use it",
                )
            if not self._is_outdated(session, entry):
                # A writer that returns keeps its generation. If it wrote and closed the volume between two readings of
                # the content version, both would be equal. It therefore counts as lost again.
                changed = [self._with_lost_writer(entry)] if session.write else []
                await self._context.state.commit(*changed, session)
        if self._is_outdated(session, entry):
            raise Fenced(
                f"a newer writer has the volume (epoch {entry.epoch}, generation {entry.generation}; "
                f"this session has epoch {session.epoch}, generation {session.generation})",
                where=self._context.tables.path(entry),
                todo="Stop using this session, and reopen the volume on the node that should use it",
            )
        self._touch(session)
        return session

    def parse(self, entry: EntryRecord, session_id: str) -> SessionRecord:
        """Reconstruct a session from its ID. Raise InvalidArgument if the ID is malformed."""
        try:
            kind, epoch, generation, token = session_id.split(".")
            if kind not in ("w", "r") or len(token) != 16:
                raise ValueError
            # A volume has generation 0 until a writer opens it in its epoch, and until then the loss of its node
            # begins no new one. Renewing a made-up session with generation 0 would create a writer that is not fenced.
            lowest_generation = 1 if kind == "w" else 0
            if not (0 <= int(epoch) < _EPOCH_LIMIT and lowest_generation <= int(generation) < _GENERATION_LIMIT):
                raise ValueError
            return SessionRecord(
                id=session_id, volume=entry.id, write=kind == "w", epoch=int(epoch), generation=int(generation),
                client="(renewed)",
            )  # fmt: skip
        except ValueError:
            raise InvalidArgument(
                f"{session_id[:60]!r} is not a valid session ID",
                where=self._context.tables.path(entry),
                todo="Open the volume first",
            ) from None

    async def close(self, volume: int, session_id: str, *, has_expired: bool = False) -> None:
        """Delete a session. The caller must hold the volume's lock."""
        session = self._context.tables.sessions.get(volume, {}).get(session_id)
        if session is None:
            return
        entry = self._context.tables.entries.get(volume)
        changed = []
        if has_expired and entry is not None and session in self._list_writers(entry):
            changed.append(self._with_lost_writer(entry))
        await self._context.state.commit(*changed, delete=[session])
        self._drop_deadlines([session])

    async def expire(self) -> list[SessionRecord]:
        """Delete and return the sessions that were not renewed in time."""
        now = self._context.clock.monotonic()
        # Drop the deadlines of sessions that were deleted together with their volumes.
        if len(self._deadlines) > self.count():
            known = {one for sessions in self._context.tables.sessions.values() for one in sessions}
            self._deadlines = {one: deadline for one, deadline in self._deadlines.items() if one in known}
            self._versions = {one: version for one, version in self._versions.items() if one in known}
        late = [
            session
            for sessions in list(self._context.tables.sessions.values())
            for session in sessions.values()
            if self._deadlines.get(session.id, 0.0) <= now
        ]
        gone: list[SessionRecord] = []
        for session in late:
            # Check again under the lock, because a renewal may have arrived while this loop was waiting.
            async with self._context.locks.hold(session.volume):
                if self._deadlines.get(session.id, 0.0) <= self._context.clock.monotonic():
                    await self.close(session.volume, session.id, has_expired=True)
                    gone.append(session)
        return gone
