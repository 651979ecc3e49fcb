"""Sessions: who has a volume open. Stored, so that they outlive a change of leader; only their deadlines are in memory.

A session's id says what it was opened as (`w.<epoch>.<generation>.<random>`). A refresh of an id that is not known
any more (the client was paused for longer than the TTL) is accepted again as long as nobody else has opened the
volume since.
"""

from __future__ import annotations

import msgspec

from curve_storage.errors import Aborted, Fenced, InvalidArgument
from curve_storage.mds.context import Core
from curve_storage.mds.state.records import Entry, Session
from curve_storage.mds.state.store import MAX_CHANGES

_BEYOND = 1 << 32
"""Epochs and generations have 32 bits."""


class Sessions:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._deadlines: dict[str, float] = {}

    def start(self) -> None:
        """At the beginning of a term every session gets its full time: its client could not refresh meanwhile."""
        for sessions in self._core.tables.sessions.values():
            for session in sessions.values():
                self._touch(session)

    def excuse(self, seconds: float) -> None:
        """No session could be refreshed in the last so many seconds."""
        self._deadlines = {one: deadline + seconds for one, deadline in self._deadlines.items()}

    def _touch(self, session: Session) -> None:
        self._deadlines[session.id] = self._core.clock.monotonic() + self._core.config.session_ttl

    def of(self, volume: int) -> list[Session]:
        now = self._core.clock.monotonic()
        known = self._core.tables.sessions.get(volume, {})
        return [s for s in known.values() if self._deadlines.get(s.id, 0.0) > now]

    def live_writers(self, volume: int) -> list[Session]:
        return [s for s in self.of(volume) if s.write]

    def count(self) -> int:
        return sum(len(s) for s in self._core.tables.sessions.values())

    async def open(
        self, entry: Entry, *, write: bool, client: str, opener: int = 0, attempt: int = 0, level: int = 0
    ) -> tuple[Entry, Session]:
        """Under the volume's lock. A writer raises the generation and ends the sessions of older writers, in the same
        transaction as its own session: the generation is durable before anybody hears of it.

        The same attempt again gets the same session. Raises Aborted for an attempt that its opener gave up: it has
        the volume open by a later one, which a new generation would fence."""
        present = self._writer_of(entry, opener) if write and opener else None
        if present is not None and attempt < present.attempt:
            raise Aborted(
                f"attempt {attempt} to open the volume came after attempt {present.attempt} of the same client",
                where=self._core.tables.path(entry),
                todo="Open the volume anew",
            )
        if present is not None and attempt == present.attempt:
            self._touch(present)
            return entry, present
        if write:
            entry = msgspec.structs.replace(entry, generation=self._core.later_than(entry.generation))
        token = f"{self._core.rng.getrandbits(64):016x}"
        session = Session(
            id=f"{'w' if write else 'r'}.{entry.epoch}.{entry.generation}.{token}",
            volume=entry.id,
            write=write,
            epoch=entry.epoch,
            generation=entry.generation,
            client=client,
            opened_ms=self._core.now_ms(),
            opener=opener,
            attempt=attempt,
            level=level,
        )
        old = [s for s in self._core.tables.sessions.get(entry.id, {}).values() if self._outdated(s, entry)]
        old = old[: MAX_CHANGES - 2]  # what is left over expires
        if write:
            await self._core.state.commit(entry, session, delete=old)
        else:
            await self._core.state.commit(session, delete=old)
        self._touch(session)
        self._forget(old)
        return entry, session

    def _writer_of(self, entry: Entry, opener: int) -> Session | None:
        """The volume's present writer, if it is this opener."""
        for session in self._core.tables.sessions.get(entry.id, {}).values():
            if session.write and session.opener == opener and not self._outdated(session, entry):
                return session
        return None

    def _outdated(self, session: Session, entry: Entry) -> bool:
        return session.epoch < entry.epoch or (session.write and session.generation < entry.generation)

    def _forget(self, sessions: list[Session]) -> None:
        for session in sessions:
            self._deadlines.pop(session.id, None)

    async def commit_epoch(self, entry: Entry) -> None:
        """Stores a volume whose epoch has grown and ends the sessions of older epochs with it."""
        old = [s for s in self._core.tables.sessions.get(entry.id, {}).values() if s.epoch < entry.epoch]
        old = old[: MAX_CHANGES - 1]
        await self._core.state.commit(entry, delete=old)
        self._forget(old)

    async def drop_all(self, volume: int, entry: Entry) -> None:
        """Stores the (deleted) volume and ends all its sessions."""
        old = list(self._core.tables.sessions.get(volume, {}).values())[: MAX_CHANGES - 1]
        await self._core.state.commit(entry, delete=old)
        self._forget(old)

    async def renew(self, entry: Entry, session_id: str) -> Session:
        """Under the volume's lock. Raises Fenced when a newer writer or epoch has taken over."""
        session = self._core.tables.sessions.get(entry.id, {}).get(session_id)
        if session is None:
            session = self.parse(entry, session_id)
            if (session.epoch, session.generation) > (entry.epoch, entry.generation):
                # Of a cluster that was here before this one, or of a moment that etcd has lost.
                raise Fenced(
                    f"the session has epoch {session.epoch} and generation {session.generation}, which this cluster "
                    f"has not given out: the volume is at {entry.epoch} and {entry.generation}",
                    where=self._core.tables.path(entry),
                    todo="Stop using this session; open the volume again where it is meant to be used",
                )
            if not self._outdated(session, entry):
                await self._core.state.commit(session)
        if self._outdated(session, entry):
            raise Fenced(
                f"a newer writer has the volume (epoch {entry.epoch}, generation {entry.generation}; "
                f"this session has epoch {session.epoch}, generation {session.generation})",
                where=self._core.tables.path(entry),
                todo="Stop using this session; open the volume again where it is meant to be used",
            )
        self._touch(session)
        return session

    def parse(self, entry: Entry, session_id: str) -> Session:
        try:
            kind, epoch, generation, token = session_id.split(".")
            if kind not in ("w", "r") or len(token) != 16:
                raise ValueError
            # Generation 0 means that nobody has had a writer's token in this epoch, which is then handed on unfenced.
            if not (0 <= int(epoch) < _BEYOND and (1 if kind == "w" else 0) <= int(generation) < _BEYOND):
                raise ValueError
            return Session(
                id=session_id, volume=entry.id, write=kind == "w", epoch=int(epoch), generation=int(generation),
                client="(renewed)", opened_ms=self._core.now_ms(),
            )  # fmt: skip
        except ValueError:
            raise InvalidArgument(
                f"{session_id[:60]!r} is not a session",
                where=self._core.tables.path(entry),
                todo="Open the volume first",
            ) from None

    async def close(self, volume: int, session_id: str) -> None:
        session = self._core.tables.sessions.get(volume, {}).get(session_id)
        if session is not None:
            await self._core.state.commit(delete=[session])
            self._forget([session])

    async def expire(self) -> list[Session]:
        """Deletes what was not refreshed in time; returns those sessions."""
        now = self._core.clock.monotonic()
        if len(self._deadlines) > self.count():  # some went with their volumes
            known = {one for sessions in self._core.tables.sessions.values() for one in sessions}
            self._deadlines = {one: deadline for one, deadline in self._deadlines.items() if one in known}
        late = [
            session
            for sessions in list(self._core.tables.sessions.values())
            for session in sessions.values()
            if self._deadlines.get(session.id, 0.0) <= now
        ]
        gone: list[Session] = []
        for session in late:
            async with self._core.locks.hold(session.volume):
                if self._deadlines.get(session.id, 0.0) <= self._core.clock.monotonic():
                    await self.close(session.volume, session.id)
                    gone.append(session)
        return gone
