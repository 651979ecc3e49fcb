"""Who calls, by the subject alternative names of a certificate that TLS has verified. Pure.

A role is a URI among them: `curve:administrator` or `curve:node:NAME`. A certificate without one that bears the name of
all servers is a server's.
"""

from __future__ import annotations

from collections.abc import Collection
from contextvars import ContextVar
from enum import Enum
from typing import Final, NamedTuple

from curve_storage.errors import Unauthenticated
from curve_storage.wire.tls import SERVER_NAME

SCHEME: Final = "curve:"
CALLER_KEY: Final = "curve-caller"
"""Metadata of a call that an MDS passes on: `Caller.uri` of who made it."""


class Role(Enum):
    ADMINISTRATOR = "administrator"
    SERVER = "server"
    NODE = "node"


class Caller(NamedTuple):
    """node: its name, for a node alone."""

    role: Role
    node: str = ""

    @property
    def uri(self) -> str:
        return f"{SCHEME}{self.role.value}{self.node and ':' + self.node}"


ADMINISTRATOR: Final = Caller(Role.ADMINISTRATOR)
SERVER: Final = Caller(Role.SERVER)
current: Final[ContextVar[Caller]] = ContextVar("caller", default=ADMINISTRATOR)
"""Of the call that is being served."""


def parse(uri: str) -> Caller:
    """Raises Unauthenticated."""
    for known in (ADMINISTRATOR, SERVER):
        if uri == known.uri:
            return known
    node = uri.removeprefix(f"{SCHEME}node:")
    if node in ("", uri):
        raise Unauthenticated(
            f"the role {uri[:100]!r} means nothing here", todo="Use curve:administrator or curve:node:NAME"
        )
    return Caller(Role.NODE, node)


def identify(names: Collection[str], *, require_role: bool) -> Caller:
    """Without `require_role` a certificate that names no role is an administrator's. Raises Unauthenticated, after
    which clients wait and try again: their certificate may be about to be replaced."""
    roles = [name for name in names if name.startswith(SCHEME)]
    if len(roles) > 1:
        raise Unauthenticated("the certificate names several roles", todo="Use a certificate with one")
    if roles:
        return parse(roles[0])
    if not require_role:
        return ADMINISTRATOR
    if SERVER_NAME in names:
        return SERVER
    raise Unauthenticated(
        "the certificate names no role, and this MDS requires one",
        todo="Use an administrator's or a node's certificate: see docs/concepts/security.md",
    )
