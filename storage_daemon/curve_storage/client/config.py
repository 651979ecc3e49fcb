"""Find and load the client configuration, which tells a program how to reach its cluster.

The file is YAML of the form `{mds: [host:port, ...], tls: {ca, cert, key}}`.
"""

import os
import socket
from collections.abc import Mapping
from pathlib import Path

from pydantic import Field

from curve_storage.client import node_certificate
from curve_storage.errors import ConfigError
from curve_storage.startup.config import SOCKET_DIRECTORY, ConfigModel, TlsFiles, load

SYSTEM_CONFIG = Path("/etc/curve/client.yaml")
CONFIG_VARIABLE = "CURVE_CLIENT_CONFIG"
PLAYGROUND_VARIABLE = "CURVE_PLAYGROUND"


class ClientConfig(ConfigModel):
    """The addresses of a cluster's MDS members, and the client's TLS identity."""

    mds: list[str] = Field(min_length=1, description="Addresses of the MDS members as host:port, in any order")
    tls: TlsFiles | None = None
    socket_directory: Path = Field(
        default=SOCKET_DIRECTORY, description="Where to look for the Unix sockets of servers on this node"
    )


def playground_directory(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the directory of the local cluster that `curve playground` runs: $CURVE_PLAYGROUND or the default."""
    if environ.get(PLAYGROUND_VARIABLE):
        return Path(environ[PLAYGROUND_VARIABLE])
    data_home = environ.get("XDG_DATA_HOME") or str(Path(environ.get("HOME") or "/root") / ".local/share")
    return Path(data_home) / "curve" / "playground"


def find_config_file(explicit: Path | None = None, environ: Mapping[str, str] = os.environ) -> Path:
    """Return the path of the client configuration, or raise ConfigError if there is none.

    The order of precedence is `explicit`, $CURVE_CLIENT_CONFIG, /etc/curve/client.yaml, then the playground's file.
    If $CURVE_PLAYGROUND is set, /etc/curve/client.yaml is ignored, so that experiments never reach a real cluster.
    """
    if explicit is not None:
        return explicit
    if environ.get(CONFIG_VARIABLE):
        return Path(environ[CONFIG_VARIABLE])
    playground = playground_directory(environ) / "client.yaml"
    candidates = [playground] if environ.get(PLAYGROUND_VARIABLE) else [SYSTEM_CONFIG, playground]
    for candidate in candidates:
        if candidate.is_file():
            return candidate
    raise ConfigError(
        "no cluster is configured here",
        where=", ".join(map(str, candidates)),
        todo=f"Start one with `curve playground up`, or name its client file with --config or {CONFIG_VARIABLE}",
    )


def load_client_config(explicit: Path | None = None, environ: Mapping[str, str] = os.environ) -> ClientConfig:
    """Load the client configuration. Raise ConfigError if the file is missing or invalid.

    If $CURVE_NODE_CERTIFICATE_DIR is set, the node's own certificate replaces the one in the file.
    """
    # Ignore environment overrides such as CURVE_TLS, which are meant for daemons.
    config = load(ClientConfig, find_config_file(explicit, environ), {})
    if config.tls is None or not (directory := environ.get(node_certificate.DIRECTORY_VARIABLE)):
        return config
    return config.model_copy(update={"tls": node_certificate.tls_files_with_fallback(config.tls, Path(directory))})


def client_name() -> str:
    """Return the name by which servers know this process: its host name and process ID."""
    return f"{socket.gethostname()}:{os.getpid()}"
