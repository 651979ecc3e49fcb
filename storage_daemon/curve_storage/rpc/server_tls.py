"""Mutual TLS for a gRPC port, which follows its files and drops its clients when a CA is no longer trusted."""

import asyncio
import threading
import weakref
from collections.abc import Callable
from typing import Any

import grpc
from grpc import aio

from curve_storage.rpc import sockets
from curve_storage.startup.config import TlsFiles
from curve_storage.telemetry import logs
from curve_storage.wire.tls import TRUST_CHECK_SECONDS, LoadedTls, TlsContexts

log = logs.get("rpc.server")


class ServerTls:
    """Provides the credentials of one port. Raises ConfigError if the files are unusable.

    gRPC verifies a client's certificate only during the handshake. When a CA leaves the trust bundle, all connections
    are therefore closed, together with their streams. Clients that are still trusted reconnect and repeat their calls.

    Args:
        on_connection: Called for each new connection, in one of gRPC's threads.
    """

    def __init__(self, files: TlsFiles, on_connection: Callable[[], None]) -> None:
        self._contexts = TlsContexts(files, "server")
        self._on_connection = on_connection
        self._lock = threading.Lock()
        self._in_use = self._contexts.loaded()
        self._accepted = self._in_use.authorities
        """Every CA that may have signed the certificate of an open connection."""

    def credentials(self) -> grpc.ServerCredentials:
        # gRPC's type stubs do not know that the function may return None.
        fetch: Any = self._next_configuration
        return grpc.dynamic_ssl_server_credentials(
            _configuration(self._in_use), fetch, require_client_authentication=True
        )

    def watch(self, server: weakref.ref[aio.Server], port: int) -> None:
        """Check the trust bundle now and then periodically, for as long as the server exists."""
        if server() is None:
            return
        asyncio.get_running_loop().call_later(TRUST_CHECK_SECONDS, self.watch, server, port)
        # The lock keeps a handshake from beginning with one bundle while the connections are closed for another.
        with self._lock:
            trusted = self._contexts.loaded().authorities
            if self._accepted <= trusted:
                return
            try:
                connections = sockets.list_connections(port)
                for peer, descriptor in connections.items():
                    sockets.reset_connection(descriptor, peer, port)
            except OSError as error:
                log.warning("failed to close the connections of a removed CA; it will be retried", error=str(error))
                return
            self._accepted = trusted
        log.info("closed all gRPC connections because a CA was removed", port=port, connections=len(connections))

    def _next_configuration(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the configuration for a new connection, or None if it has not changed.

        A new configuration has new keys for session tickets, so no session of an earlier one can be resumed.
        """
        self._on_connection()
        with self._lock:
            loaded = self._contexts.loaded()
            if loaded is self._in_use:
                return None
            self._in_use = loaded
            self._accepted |= loaded.authorities
        return _configuration(loaded)


def _configuration(loaded: LoadedTls) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.cert)], root_certificates=loaded.bundle)
