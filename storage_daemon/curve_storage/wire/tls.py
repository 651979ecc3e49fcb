"""Mutual TLS for the data plane, using PEM files that may be replaced at any time.

Both sides present a certificate issued by the cluster's own certificate authority. Pods change their addresses, so
every server certificate carries the fixed DNS name SERVER_NAME, and clients verify that name.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Literal

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles

SERVER_NAME = "curve-server"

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


class TlsContexts:
    """Provides SSL contexts that are reloaded when the files change, so each handshake uses the current ones."""

    def __init__(self, files: TlsFiles, side: Side) -> None:
        self._files = files
        self._side: Side = side
        self._stamps: tuple[tuple[int, int], ...] = ()
        self._context = self._build()

    def current(self) -> ssl.SSLContext:
        """Return the context for the next connection. While the files are inconsistent, the previous one is kept."""
        stamps = tls_stamp(self._files)
        if stamps != self._stamps:
            try:
                self._context = self._build()
            except ConfigError:
                pass
        return self._context

    def listening(self) -> ssl.SSLContext:
        """Return a context for a listening socket, which switches to `current` during each handshake."""
        context = self._build()

        def switch(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
            connection.context = self.current()

        context.sni_callback = switch
        return context

    def _build(self) -> ssl.SSLContext:
        stamps = tls_stamp(self._files)
        context = build_context(self._files, self._side)
        self._stamps = stamps
        return context


def build_context(files: TlsFiles, side: Side) -> ssl.SSLContext:
    """Create a context that requires a peer certificate. Raises ConfigError naming an unusable file."""
    protocol = ssl.PROTOCOL_TLS_SERVER if side == "server" else ssl.PROTOCOL_TLS_CLIENT
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.check_hostname = side == "client"
    try:
        context.load_verify_locations(cafile=str(files.ca))
    except (OSError, ssl.SSLError) as error:
        raise _unusable(files.ca, error) from error
    try:
        context.load_cert_chain(str(files.cert), str(files.key))
    except (OSError, ssl.SSLError) as error:
        raise _unusable(files.cert, error) from error
    return context


def _unusable(path: Path, error: Exception) -> ConfigError:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
    return ConfigError(
        f"cannot use this TLS file: {reason}", where=str(path), todo="Put a PEM certificate and its key there"
    )
