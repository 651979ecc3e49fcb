"""Start the processes of a disk, and end all of them when one exits.

With `processes` above 1, several processes serve one disk, so that it can use several cores. Each is a complete
chunkserver with its own data directory, data port and *identity*, the file with the ID that it gets when it registers
with the MDS. A process's *share* is the number of the disk's chunk files that it may have.

The *supervisor* is their parent, and serves no data. It answers probes and scrapes for the whole disk, by combining the
pages that the processes serve on loopback ports. It forks the processes before it has any thread, and they share the
memory of the imported modules.

When a process exits, the supervisor exits with that process's code. Whatever restarts a chunkserver therefore restarts
the whole disk.
"""

import asyncio
import os
import resource
import signal
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import structlog

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.daemon import ChunkServer
from curve_storage.block.chunkserver.disk.open_limit import open_file_limit, process_limits
from curve_storage.block.chunkserver.disk.share import Share
from curve_storage.block.chunkserver.processes.endpoint import LOOPBACK, DiskEndpoint
from curve_storage.block.chunkserver.processes.initial_distribution import distribute_chunk_files
from curve_storage.clock import SystemClock
from curve_storage.errors import ConfigError
from curve_storage.model.disk_processes import MAX_PROCESSES, data_ports
from curve_storage.replica_server import entrypoint
from curve_storage.replica_server.disk import failure_record, identity
from curve_storage.replica_server.disk.errors import disk_failed, is_disk_fault
from curve_storage.replica_server.heartbeat.registration import DiskProcess
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.system import syscalls
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.system.network import join_address
from curve_storage.telemetry import logs
from curve_storage.wire.channel import split_address

log = logs.get("supervisor")


def directory_of(data: Path, number: int) -> Path:
    """Return the data directory of a process on the disk whose data directory is `data`."""
    return data if number == 1 else data / f"process-{number}"


def check_process_count(config: ChunkServerConfig) -> None:
    """Raise ConfigError if the disk has the data of more processes than are configured, which nothing would serve.

    If the identity of such a process cannot be read, this raises the errors of `identity.load`.
    """
    for number in range(MAX_PROCESSES, config.processes, -1):
        with _reporting_disk_failure(config):
            is_registered = _is_registered(directory_of(config.data, number))
        if is_registered:
            raise ConfigError(
                f"cannot reduce `processes` to {config.processes}: the disk's data is divided among {number}",
                where=str(config.data),
                todo=f"Set it back to {number}. To use fewer, drain the disk, and empty it when it is retired",
            )


def _is_registered(directory: Path) -> bool:
    try:
        directory.stat()
    except FileNotFoundError:
        return False
    # The directory is not locked, so prefer `peek`, which never writes, but returns an empty identity after any error.
    # Only then call `load`, which may write. It creates the identity of an empty directory, or raises the error.
    found = identity.peek(directory)
    return (found if found.uuid else identity.load(directory)).registered


def run(config: ChunkServerConfig) -> int:
    """Serve the disk with `config.processes` processes, and return the exit code.

    Like `os.fork`, this returns in the supervisor and in each child, each time with that process's exit code.
    """
    shares = _prepare_disk(config)
    supervisor = os.getpid()
    with ExitStack() as reservations:
        http_ports = [reservations.enter_context(_reserve_port()).getsockname()[1] for _ in shares]
        numbers: dict[int, int] = {}
        for number, (share, http_port) in enumerate(zip(shares, http_ports, strict=True), start=1):
            pid = os.fork()
            if pid == 0:
                syscalls.die_with_parent(supervisor)
                structlog.contextvars.bind_contextvars(process=number)
                create_server = partial(ChunkServer, process=DiskProcess(number, config.data), share=share)
                return entrypoint.serve("chunkserver", _process_config(config, number, http_port), create_server)
            numbers[pid] = number
        return asyncio.run(_supervise(config, numbers, http_ports))


def _prepare_disk(config: ChunkServerConfig) -> list[Share]:
    """Create the data directory of each process, and return its share of the chunk files."""
    directories = [directory_of(config.data, number) for number in range(1, config.processes + 1)]
    with _reporting_disk_failure(config), ExitStack() as locks:
        for directory in directories:
            locks.callback(os.close, identity.lock(directory))
            identity.load(directory)
        fsync_directory(config.data)
        return distribute_chunk_files(config, directories)


@contextmanager
def _reporting_disk_failure(config: ChunkServerConfig) -> Iterator[None]:
    """Tell the MDS if the disk fails in this block, because no process will start that could do so."""
    try:
        yield
    except OSError as error:
        failure = disk_failed(error, Path(error.filename or config.data))
        if is_disk_fault(failure):
            reporter = failure_record.DiskFailureReporter(config.data / failure_record.FILE, SystemClock(), config.tls)
            reporter.report(failure, identity.peek(config.data), "", MdsClient(config.mds, tls=config.tls))
        raise


def _reserve_port() -> socket.socket:
    """Return a socket that keeps a free loopback port from other uses, but lets a process listen on it."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((LOOPBACK, 0))
    return reservation


def _process_config(config: ChunkServerConfig, number: int, http_port: int) -> ChunkServerConfig:
    """Return the configuration of one process, which has an equal part of the disk's bandwidth and memory limits."""
    count = config.processes
    _, first_port = split_address(config.listen)
    _, disk_http_port = split_address(config.http)
    # With port 0, each process lets the kernel choose.
    distance = data_ports(first_port, disk_http_port, count)[number - 1] - first_port if first_port else 0
    # Divide only the limit that results from the memory, which all processes share. Each process has its own limit of
    # file descriptors, and applies it itself.
    open_chunks = open_file_limit(config.open_chunks, process_limits()._replace(descriptors=resource.RLIM_INFINITY))
    return config.model_copy(
        update={
            "data": directory_of(config.data, number),
            "listen": _add_to_port(config.listen, distance),
            "advertise": config.advertise and _add_to_port(config.advertise, distance),
            "http": join_address(LOOPBACK, http_port),
            "rebuild_bytes_per_second": config.rebuild_bytes_per_second // count,
            "compaction_bandwidth": max(1, config.compaction_bandwidth // count),
            "scrub": config.scrub.model_copy(update={"bandwidth": max(1, config.scrub.bandwidth // count)}),
            "open_chunks": open_chunks // count,
        }
    )


def _add_to_port(address: str, distance: int) -> str:
    host, port = split_address(address)
    return join_address(host, port + distance)


async def _supervise(config: ChunkServerConfig, numbers: dict[int, int], http_ports: Sequence[int]) -> int:
    """Wait until all processes have exited, and return the exit code. `numbers` has the number of each, by PID."""
    is_stopping = False

    def stop() -> None:
        nonlocal is_stopping
        is_stopping = True
        _send(numbers, signal.SIGTERM)

    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop)
    endpoint = DiskEndpoint(*split_address(config.http), http_ports)
    await endpoint.start()
    exit_code = 0
    while numbers:
        pid, status = await asyncio.to_thread(os.wait)
        # In a container, the supervisor also inherits processes that it has not started.
        if (number := numbers.pop(pid, None)) is None:
            continue
        code = os.waitstatus_to_exitcode(status)
        # A process that is still starting has no handler for SIGTERM yet.
        has_stopped_as_asked = is_stopping and code in (0, -signal.SIGTERM)
        if not has_stopped_as_asked and not exit_code:
            # The disk may have failed, so the others must acknowledge nothing more.
            _send(numbers, signal.SIGKILL)
            exit_code = code if code > 0 else entrypoint.EXIT_FAILED
            if code <= 0:
                log.error("a process of the disk has ended, so the others were killed", process=number, status=code)
    await endpoint.stop()
    return exit_code


def _send(pids: Iterable[int], signal_number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal_number)
