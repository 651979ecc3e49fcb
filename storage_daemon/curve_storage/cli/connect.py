"""Shared command line options, and the connections to the MDS and to this node's volume host."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli.output import Format
from curve_storage.client.config import PLAYGROUND_VARIABLE, ClientConfig, load_client_config, playground_directory
from curve_storage.errors import CurveError, InvalidArgument, Unavailable
from curve_storage.proto import mds_pb2, snapshots_pb2, volumehost_pb2_grpc
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.volumehost_client import volume_host_stub

ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        envvar="CURVE_CLIENT_CONFIG",
        help="Client configuration file with the MDS addresses. Default: /etc/curve/client.yaml, then the "
        "playground's.",
        show_default=False,
    ),
]
OutputOption = Annotated[Format, typer.Option("--output", "-o", help="Output format.", case_sensitive=False)]
HostOption = Annotated[
    Path | None,
    typer.Option(
        "--host-socket",
        envvar="CURVE_VOLUMEHOST",
        help="Socket of the volume host. Default: the playground's, then /var/lib/curve/volumehost/host.sock.",
        show_default=False,
    ),
]
TimeoutOption = Annotated[float, typer.Option("--timeout", help="Seconds to wait for a response.")]

SYSTEM_HOST_SOCKET = Path("/var/lib/curve/volumehost/host.sock")


@asynccontextmanager
async def connect_mds(config: ClientConfig | Path | None, timeout: float = 10.0) -> AsyncIterator[MdsClient]:
    """Yield an MDS client whose calls raise Unavailable after `timeout` seconds.

    Raises:
        ConfigError: No client configuration was found.
    """
    known = config if isinstance(config, ClientConfig) else load_client_config(config)
    client = MdsClient(list(known.mds), tls=known.tls, deadline=timeout)
    try:
        yield client
    finally:
        await client.close()


def call_mds[T](config: Path | None, call: Callable[[MdsClient], Awaitable[T]], timeout: float = 10.0) -> T:
    """Connect to the MDS, run `call` with the client, and return its result."""

    async def work() -> T:
        async with connect_mds(config, timeout) as client:
            return await call(client)

    return asyncio.run(work())


def find_host_socket(explicit: Path | None) -> Path:
    """Return `explicit`, or else the first default volume host socket that exists. Raise Unavailable if none does."""
    if explicit is not None:
        return explicit
    candidates = [playground_directory() / "volumehost" / "host.sock"]
    if not os.environ.get(PLAYGROUND_VARIABLE):
        candidates.append(SYSTEM_HOST_SOCKET)
    for candidate in candidates:
        if candidate.exists():
            return candidate
    raise Unavailable(
        "no volume host is running on this node",
        where=", ".join(str(c) for c in candidates),
        todo="Start one (`curve playground up` includes one), or specify its socket with --host-socket",
    )


def connect_volume_host(explicit: Path | None, timeout: float = 30.0) -> volumehost_pb2_grpc.VolumeHostAsyncStub:
    """Return a stub for this node's volume host, after checking that its socket is accessible."""
    socket = find_host_socket(explicit)
    if not socket.exists():
        raise Unavailable(
            "no volume host is running at this socket",
            where=str(socket),
            todo="Start the volume host, or specify another socket with --host-socket",
        )
    if not os.access(socket, os.W_OK):
        raise CurveError("no permission to use the volume host", where=str(socket), todo="Run as root")
    return volume_host_stub(socket, timeout)


def call_volume_host[T](
    socket: Path | None, call: Callable[[volumehost_pb2_grpc.VolumeHostAsyncStub], Awaitable[T]], timeout: float = 30.0
) -> T:
    """Run `call` with a stub for this node's volume host, and return its result."""

    async def work() -> T:
        return await call(connect_volume_host(socket, timeout))

    return asyncio.run(work())


def volume_ref(text: str) -> mds_pb2.VolumeRef:
    """Parse a volume argument, which is an absolute path or a numeric ID."""
    if text.isdecimal():
        return mds_pb2.VolumeRef(id=int(text))
    if not text.startswith("/"):
        raise InvalidArgument(
            f"{text!r} is neither a volume path nor a volume ID",
            todo=f"Paths begin with a slash: /{text}",
        )
    return mds_pb2.VolumeRef(path=text)


def snapshot_ref(text: str) -> snapshots_pb2.SnapshotRef:
    """Parse a snapshot argument of the form VOLUME@NAME."""
    volume, _, name = text.rpartition("@")
    if not volume or not name:
        raise InvalidArgument(f"{text!r} does not name a snapshot", todo="Use the form /volume@name")
    return snapshots_pb2.SnapshotRef(volume=volume_ref(volume), name=name)
