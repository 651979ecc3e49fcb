"""Sessions, CSRF tokens and the short-lived cache of who a token belongs to and what they may see."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Collection
from dataclasses import dataclass

from curve_storage.clock import Clock
from curve_storage.dashboard.backend import Access, Scope, User
from curve_storage.errors import Unauthenticated

RECHECK_SECONDS = 30.0
SESSION_SECONDS = 12 * 3600.0
MAX_SESSIONS_PER_USER = 32


@dataclass(frozen=True)
class Viewer:
    """The user behind a request, what they may see, and the value that their forms must contain."""

    user: User
    scope: Scope
    csrf: str


@dataclass(frozen=True)
class _Session:
    token: str
    user_name: str
    expires: float


class Sessions:
    """Stores the sessions of signed-in users. Bearer tokens stay in memory, and a browser gets only a random ID."""

    def __init__(self, access: Access, clock: Clock) -> None:
        self._access = access
        self._clock = clock
        self._key = secrets.token_bytes(32)
        self._sessions: dict[str, _Session] = {}
        self._checked: dict[str, tuple[float, frozenset[str], Viewer]] = {}

    async def open(self, token: str) -> str:
        """Return the ID of a new session, or raise Unauthenticated."""
        user = await self._access.authenticate(token)
        now = self._clock.monotonic()
        self._sessions = {key: session for key, session in self._sessions.items() if session.expires > now}
        own = [key for key, session in self._sessions.items() if session.user_name == user.name]
        if len(own) >= MAX_SESSIONS_PER_USER:
            self.close(own[0])
        session_id = secrets.token_urlsafe(32)
        self._sessions[session_id] = _Session(token, user.name, now + SESSION_SECONDS)
        return session_id

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)

    def find_token(self, session_id: str) -> str:
        """Return the token of a session, or raise Unauthenticated."""
        session = self._sessions.get(session_id)
        if session is None or session.expires <= self._clock.monotonic():
            raise Unauthenticated("you are not signed in", todo="Sign in, or send a bearer token")
        return session.token

    async def identify(self, token: str, namespaces: Collection[str]) -> Viewer:
        """Return the owner of a token and their access to `namespaces`, or raise Unauthenticated."""
        now = self._clock.monotonic()
        self._checked = {key: entry for key, entry in self._checked.items() if entry[0] > now}
        if token in self._checked:
            _, known_namespaces, viewer = self._checked[token]
            if known_namespaces.issuperset(namespaces):
                return viewer
        user = await self._access.authenticate(token)
        csrf = hmac.new(self._key, user.name.encode(), "sha256").hexdigest()
        viewer = Viewer(user, await self._access.find_scope(user, namespaces), csrf)
        self._checked[token] = (now + RECHECK_SECONDS, frozenset(namespaces), viewer)
        return viewer
