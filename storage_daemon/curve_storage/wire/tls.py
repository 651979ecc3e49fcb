"""Mutual TLS for the data plane, using PEM files that may be replaced at any time.

Both sides present a certificate issued by the cluster's own certificate authority. Pods change their addresses, so
every server certificate carries the fixed DNS name SERVER_NAME, and clients verify that name.

A certificate is verified only during the handshake. When a CA leaves the trust bundle, both sides therefore close every
connection that they established while it was trusted. Peers that are still trusted reconnect. Adding a CA or renewing a
certificate closes nothing.

The *TLS mode* says whether a connection may continue unencrypted after its handshake, which it does if both ends
permit that. A change of the mode closes the connections that it may affect.
"""

import asyncio
import re
import ssl
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.tls_mode import TlsMode, read_mode

SERVER_NAME = "curve-server"
TRUST_CHECK_SECONDS = 2.0
"""The interval at which a process with open connections checks whether a CA was removed or the mode has changed."""
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----")

Side = Literal["server", "client"]


def tls_stamp(tls: TlsFiles) -> tuple[tuple[int, int], ...]:
    """Return a value that changes whenever one of the TLS files is replaced."""
    stamps: list[tuple[int, int]] = []
    for path in (tls.ca, tls.cert, tls.key):
        try:
            stat = path.stat()
        except OSError:
            stamps.append((0, 0))
        else:
            stamps.append((stat.st_mtime_ns, stat.st_ino))
    return tuple(stamps)


@dataclass(frozen=True)
class LoadedTls:
    """A usable state of the TLS files. `authorities` are the trusted certificates. All bytes are in PEM format."""

    context: ssl.SSLContext
    authorities: frozenset[bytes]
    cert: bytes
    key: bytes

    @property
    def bundle(self) -> bytes:
        return _join(self.authorities)


@dataclass(frozen=True)
class Handshake:
    """The conditions under which a connection was established.

    Attributes:
        authorities: The CAs that were trusted.
        offered_cleartext: Whether this end was willing to continue without encryption.
        is_cleartext: Whether both ends were.
    """

    authorities: frozenset[bytes]
    offered_cleartext: bool = False
    is_cleartext: bool = False

    def is_outdated(self, trusted: frozenset[bytes], *, permits_cleartext: bool) -> bool:
        """Return whether the connection must end, so that the peers establish a new one under the current rules."""
        if not self.authorities <= trusted:
            return True
        if permits_cleartext:
            # If only the peer has refused, it closes the connection when its own mode changes.
            return not self.offered_cleartext
        return self.is_cleartext


class Connection(Protocol):
    """A connection that has completed a TLS handshake."""

    def abort(self) -> None: ...


class TlsContexts:
    """Provides SSL contexts that are reloaded when the files change, so each handshake uses the current ones.

    Each context has its own keys for session tickets, so no session can be resumed after the files have changed.

    Attributes:
        is_within_node: Whether the contexts are only for `node_sockets`, which need no encryption in any TLS mode.
    """

    def __init__(self, files: TlsFiles, side: Side, *, is_within_node: bool = False) -> None:
        self.is_within_node = is_within_node
        self._files = files
        self._side: Side = side
        self._stamps = tls_stamp(files)
        self._loaded = _load(files, side)
        self._connections: dict[Connection, Handshake] = {}
        self._trust_check: asyncio.TimerHandle | None = None

    def loaded(self) -> LoadedTls:
        """Return the state for the next connection. While the files are inconsistent, the previous one is kept."""
        stamps = tls_stamp(self._files)
        if stamps != self._stamps:
            with suppress(ConfigError):
                self._loaded = _load(self._files, self._side)
                self._stamps = stamps
        return self._loaded

    def current(self) -> ssl.SSLContext:
        """Return the context for the next connection."""
        return self.loaded().context

    def permits_cleartext(self) -> bool:
        """Return whether new data connections may continue without encryption."""
        return self.is_within_node or read_mode(self._files) is TlsMode.AUTHENTICATE_ONLY

    def watch(self, connection: Connection, handshake: Handshake) -> None:
        """Abort a connection when its handshake becomes outdated, unless `forget` is called first."""
        self._connections[connection] = handshake
        if self._trust_check is None:
            self._trust_check = asyncio.get_running_loop().call_later(TRUST_CHECK_SECONDS, self._check_trust)

    def forget(self, connection: Connection) -> None:
        self._connections.pop(connection, None)
        if not self._connections and self._trust_check is not None:
            self._trust_check.cancel()
            self._trust_check = None

    def _check_trust(self) -> None:
        self._trust_check = asyncio.get_running_loop().call_later(TRUST_CHECK_SECONDS, self._check_trust)
        trusted = self.loaded().authorities
        permits_cleartext = self.permits_cleartext()
        for connection, handshake in list(self._connections.items()):
            if handshake.is_outdated(trusted, permits_cleartext=permits_cleartext):
                connection.abort()

    def listening(self) -> ssl.SSLContext:
        """Return a context for a listening socket, which switches to `current` during each handshake."""
        context = build_context(self._files, self._side)

        def switch(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
            connection.context = self.current()

        # A listening socket keeps its context for life. This callback runs early in each handshake, and may replace it.
        context.sni_callback = switch
        return context


def build_context(files: TlsFiles, side: Side) -> ssl.SSLContext:
    """Create a context that requires a peer certificate. Raises ConfigError naming an unusable file."""
    return _load(files, side).context


def _load(files: TlsFiles, side: Side) -> LoadedTls:
    protocol = ssl.PROTOCOL_TLS_SERVER if side == "server" else ssl.PROTOCOL_TLS_CLIENT
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.check_hostname = side == "client"
    try:
        # The file is read only once, so that the context trusts exactly `authorities` even if it changes meanwhile.
        authorities = frozenset(_CERTIFICATE.findall(files.ca.read_bytes()))
        context.load_verify_locations(cadata=_join(authorities).decode())
    except (OSError, ValueError) as error:
        raise _unusable(files.ca, error) from error
    try:
        cert = files.cert.read_bytes()
        key = files.key.read_bytes()
        context.load_cert_chain(str(files.cert), str(files.key))
    except OSError as error:
        raise _unusable(Path(error.filename or files.cert), error) from error
    return LoadedTls(context, authorities, cert, key)


def _join(certificates: frozenset[bytes]) -> bytes:
    return b"".join(each + b"\n" for each in sorted(certificates))


def _unusable(path: Path, error: Exception) -> ConfigError:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
    return ConfigError(
        f"cannot use this TLS file: {reason}", where=str(path), todo="Put a PEM certificate and its key there"
    )
