"""Create gRPC channels over TCP, with optional mutual TLS, and over Unix sockets."""

from pathlib import Path

import grpc
from grpc import aio

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles
from curve_storage.units import MiB
from curve_storage.wire.tls import SERVER_NAME

MAX_MESSAGE = 32 * MiB

FLOW_CONTROL_OPTIONS: tuple[tuple[str, int], ...] = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", MiB))
"""Options for a fixed flow-control window. Automatic tuning would ping with every message and wake both ends."""

CONNECTION_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    *FLOW_CONTROL_OPTIONS,
)
"""Options for channels that reconnect within a second, use no proxy and leave retries to the caller."""

CHANNEL_OPTIONS: tuple[tuple[str, int | str], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    # Keepalive detects a paused or unreachable peer within 4 s, without limiting the duration of a call.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2000),
    *CONNECTION_OPTIONS,
)
SERVER_OPTIONS: tuple[tuple[str, int | str], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    # Accept the keepalive pings of CHANNEL_OPTIONS, and ping idle clients so that dead ones release their streams.
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 500),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.keepalive_time_ms", 10000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.so_reuseport", 0),
    *FLOW_CONTROL_OPTIONS,
)


def read_pem(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"cannot read this TLS file: {error.strerror}", where=str(path), todo="Put a PEM file there"
        ) from error


_SECURE = (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))


def read_credentials(tls: TlsFiles) -> grpc.ChannelCredentials:
    """Load client credentials from the TLS files. Raises ConfigError if one cannot be read."""
    return grpc.ssl_channel_credentials(read_pem(tls.ca), read_pem(tls.key), read_pem(tls.cert))


def tcp_channel(address: str, credentials: grpc.ChannelCredentials | None = None) -> aio.Channel:
    """Return an asyncio channel to host:port, which uses TLS if credentials are given."""
    if credentials is None:
        return aio.insecure_channel(address, options=CHANNEL_OPTIONS)
    return aio.secure_channel(address, credentials, options=_SECURE)


def blocking_channel(address: str, tls: TlsFiles | None = None) -> grpc.Channel:
    """Return a synchronous channel, for use without an event loop. Raises ConfigError for unreadable TLS files."""
    if tls is None:
        return grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
    return grpc.secure_channel(address, read_credentials(tls), options=_SECURE)


def unix_channel(path: str | Path) -> aio.Channel:
    """Return an asyncio channel to the Unix socket at `path`."""
    options = (*CHANNEL_OPTIONS, ("grpc.default_authority", "localhost"))
    return aio.insecure_channel(f"unix:{path}", options=options)
