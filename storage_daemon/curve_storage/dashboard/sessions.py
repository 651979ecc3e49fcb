"""Sessions, CSRF tokens and the short-lived cache of who a token belongs to and what they may see.

A *token* is a user's bearer token, which `Access` verifies. A *tenant* is one user, or all service accounts of one
namespace.
"""

import hmac
import secrets
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from curve_storage.aio.fair_queue import FairQueue
from curve_storage.clock import Clock
from curve_storage.dashboard.backend import Access, Scope, User
from curve_storage.errors import Unauthenticated

RECHECK_SECONDS = 30.0
"""Seconds for which the check of a token is reused, and thus for which revoked access can remain in effect."""
SESSION_SECONDS = 12 * 3600.0
MAX_SESSIONS_PER_USER = 32
MAX_WAITING_REQUESTS = 256
"""The maximum number of requests of one address or tenant that wait for their turn."""
_MAX_CONCURRENT_AUTHENTICATIONS = 4


@dataclass(frozen=True)
class Viewer:
    """The user behind a request, what they may see, and the CSRF token that their forms must contain."""

    user: User
    scope: Scope
    csrf: str


@dataclass(frozen=True)
class _Session:
    token: str
    user: User
    expires: float


class _CheckedToken(NamedTuple):
    """The result of checking a token's access to `namespaces`, which is valid until the monotonic time `expires`."""

    expires: float
    namespaces: frozenset[str]
    viewer: Viewer


class Sessions:
    """Stores the sessions of signed-in users. Bearer tokens stay in memory, and a browser gets only a random ID.

    Anyone can submit tokens, so their verification is queued fairly: by the client's address at first, and by tenant as
    soon as the user is known.
    """

    def __init__(self, access: Access, clock: Clock) -> None:
        self._access = access
        self._clock = clock
        self._key = secrets.token_bytes(32)
        self._sessions: dict[str, _Session] = {}
        self._checked: dict[str, _CheckedToken] = {}
        self._authentications = FairQueue(slots=_MAX_CONCURRENT_AUTHENTICATIONS, max_requests=MAX_WAITING_REQUESTS)
        self._authorizations = FairQueue(max_requests=MAX_WAITING_REQUESTS)

    async def open(self, token: str, address: str) -> str:
        """Return the ID of a new session, or raise Unauthenticated."""
        async with self._authentications.turn(address):
            user = await self._access.authenticate(token)
        now = self._clock.monotonic()
        self._sessions = {key: session for key, session in self._sessions.items() if session.expires > now}
        own = [key for key, session in self._sessions.items() if session.user.name == user.name]
        if len(own) >= MAX_SESSIONS_PER_USER:
            # The dictionary is in the order of creation, so this is the user's oldest session.
            self.close(own[0])
        session_id = secrets.token_urlsafe(32)
        self._sessions[session_id] = _Session(token, user, now + SESSION_SECONDS)
        return session_id

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)

    def find_token(self, session_id: str) -> str:
        """Return the token of a session, or raise Unauthenticated."""
        session = self._sessions.get(session_id)
        if session is None or session.expires <= self._clock.monotonic():
            raise Unauthenticated("you are not signed in", todo="Sign in, or send a bearer token")
        return session.token

    async def identify(self, token: str, namespaces: Collection[str], address: str) -> Viewer:
        """Return the owner of a token and their access to `namespaces`, or raise Unauthenticated or Overloaded."""
        # The cache is asked again after each wait, because another request may have checked the token meanwhile.
        if viewer := self._find_checked(token, namespaces):
            return viewer
        # A user who has signed in gets a queue of their own. Behind an Ingress all clients have the same address, so
        # anyone could otherwise delay that user with invalid tokens.
        known = next((each.user for each in self._sessions.values() if each.token == token), None)
        async with self._authentications.turn(known or address):
            if viewer := self._find_checked(token, namespaces):
                return viewer
            now = self._clock.monotonic()
            user = await self._access.authenticate(token)
        async with self._authorizations.turn(user.tenant):
            if viewer := self._find_checked(token, namespaces):
                return viewer
            csrf = hmac.new(self._key, user.name.encode(), "sha256").hexdigest()
            viewer = Viewer(user, await self._access.find_scope(user, namespaces), csrf)
            self._checked = {key: entry for key, entry in self._checked.items() if entry.expires > now}
            self._checked[token] = _CheckedToken(now + RECHECK_SECONDS, frozenset(namespaces), viewer)
            return viewer

    def _find_checked(self, token: str, namespaces: Collection[str]) -> Viewer | None:
        """Return the result of a recent check of the token that covers `namespaces`, or None."""
        if token not in self._checked:
            return None
        expires, known_namespaces, viewer = self._checked[token]
        return viewer if expires > self._clock.monotonic() and known_namespaces.issuperset(namespaces) else None
