"""Identify a gRPC caller by the subject alternative names of its verified TLS certificate.

The role is given by a URI name: `curve:administrator`, `curve:viewer` or `curve:node:NAME`. The meaning of a
certificate without a role depends on the MDS's setting `require_role`. If that is off, it belongs to an administrator.
If it is on, it belongs to a server provided that it has SERVER_NAME, the name that all daemons share, and is refused
otherwise.
"""

from collections.abc import Collection
from contextvars import ContextVar
from enum import Enum
from typing import Final, NamedTuple

from curve_storage.errors import Unauthenticated
from curve_storage.wire.tls import SERVER_NAME

SCHEME: Final = "curve:"
CALLER_KEY: Final = "curve-caller"
"""The metadata key under which a relaying MDS passes the `Caller.uri` of the original caller."""


class CallerRole(Enum):
    """The kind of caller, which determines what it is authorized to do."""

    ADMINISTRATOR = "administrator"
    SERVER = "server"
    NODE = "node"
    VIEWER = "viewer"


class Caller(NamedTuple):
    """An authenticated caller. `node` is the node's name if the role is NODE, otherwise empty."""

    role: CallerRole
    node: str = ""

    @property
    def uri(self) -> str:
        suffix = f":{self.node}" if self.node else ""
        return f"{SCHEME}{self.role.value}{suffix}"


ADMINISTRATOR: Final = Caller(CallerRole.ADMINISTRATOR)
SERVER: Final = Caller(CallerRole.SERVER)
VIEWER: Final = Caller(CallerRole.VIEWER)
current: Final[ContextVar[Caller]] = ContextVar("caller", default=ADMINISTRATOR)
"""The caller of the request that is being served.

Only an MDS with TLS sets it. Without TLS, callers cannot be told apart, and each counts as an administrator.
"""


def parse(uri: str) -> Caller:
    """Parse a role URI. Raises Unauthenticated if it names no known role."""
    for known in (ADMINISTRATOR, SERVER, VIEWER):
        if uri == known.uri:
            return known
    node = uri.removeprefix(f"{SCHEME}node:")
    if node in ("", uri):
        raise Unauthenticated(
            f"the certificate's role {uri[:100]!r} is not known",
            todo="Use curve:administrator, curve:viewer or curve:node:NAME",
        )
    return Caller(CallerRole.NODE, node)


def identify(names: Collection[str], *, require_role: bool) -> Caller:
    """Return the caller for a certificate's subject alternative names.

    Unless `require_role` is set, a certificate without a role belongs to an administrator. Raises Unauthenticated, on
    which clients wait and retry, because their certificate may be about to be replaced.
    """
    roles = [name for name in names if name.startswith(SCHEME)]
    if len(roles) > 1:
        raise Unauthenticated("the certificate names several roles", todo="Use a certificate with exactly one role")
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
