"""Redirect the product's clocks, randomness, threads, files and sockets to the simulator during a run.

All other product code runs unmodified.
"""

import asyncio
import errno
import fcntl
import pkgutil
import random
import secrets
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import structlog
from grpc import aio

from curve_storage.aio.repeat import UNEXPECTED_FAILURE
from curve_storage.block.chunkserver.copyset import external_payloads
from curve_storage.block.client import nearest_reads
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.errors import CurveError, DiskFailed
from curve_storage.replica_server.disk.errors import disk_failed
from tests.simulation.runtime.loop import RUNNING, Process, ProcessLoop, SimExecutor
from tests.simulation.runtime.operating_system import SimOs
from tests.simulation.runtime.rpc import SimChannel, SimGrpcServer
from tests.support.builds import build_module

_PACKAGES = (
    "aio", "block.chunkserver", "block.client", "client", "consensus", "coordination", "mds", "replica_server", "rpc",
    "system", "wire",
)  # fmt: skip


class SimSync:
    """Replaces the WAL writer thread. It writes one batch at a time, after the disk's latency."""

    def __init__(self, finished: Callable[[WalBatch, CurveError | None, float], None]) -> None:
        self._finished = finished

    def start(self) -> None:
        assert RUNNING.process is not None and RUNNING.process.loop is not None
        self._loop: ProcessLoop = RUNNING.process.loop

    def submit(self, batch: WalBatch) -> None:
        process = self._loop.process
        delay = process.disk_delay()

        def write() -> None:
            error: CurveError | None = None
            process.threaded = True
            try:
                batch.write()
                process.world.counts["external payloads"] += len(getattr(batch, "payloads", ()))
            except DiskFailed as failed:
                error = failed
            finally:
                process.threaded = False
            # The write is complete, but the event loop is notified only after a short delay.
            self._loop.later(process.rng.uniform(0, 1e-3), partial(self._finished, batch, error, delay))

        process.on_disk(write, delay)

    def write_pending(self) -> None:
        pass

    def stop(self) -> None:
        pass


class SimEvent:
    """Replaces the threading.Event of the file pool's worker."""

    def __init__(self) -> None:
        self._set = False
        self._waiter: Callable[[], None] | None = None

    def set(self) -> None:
        self._set = True
        waiter = self._waiter
        self._waiter = None
        if waiter is not None:
            waiter()

    def clear(self) -> None:
        self._set = False

    def then(self, waiter: Callable[[], None], loop: ProcessLoop, timeout: float) -> None:
        """Call `waiter` when the event is set or after `timeout` seconds. This replaces the blocking `wait`."""
        self._waiter = waiter
        loop.later(0.0 if self._set else timeout, lambda: self.set() if self._waiter is waiter else None)


def start_pool(pool: Any) -> None:
    """Run the file pool's worker as steps of the event loop instead of a thread."""
    process = RUNNING.process
    assert process is not None and process.loop is not None
    loop = process.loop

    def work() -> None:
        if pool._stopping:
            return
        pool._wake.clear()
        process.threaded = True
        try:
            busy = pool._try_step()
        except OSError as error:
            pool._on_failed(disk_failed(error, pool._root))
            return
        except CurveError as error:
            pool._on_failed(error)
            return
        finally:
            process.threaded = False
        if busy:
            go_on()
        # A thread that has been woken may have to wait for a CPU.
        else:
            pool._wake.then(lambda: loop.later(process.rng.uniform(0.0, 0.1), go_on), loop, 1.0)

    def go_on() -> None:
        if process.loop is loop:
            process.on_disk(work)

    process.on_disk(work)


class SimHttp:
    def __init__(self, *_: Any, **_options: Any) -> None:
        pass

    async def start(self) -> int:
        return 0

    async def stop(self) -> None:
        pass


class _Wrapped:
    """A proxy for a module in which some attributes are replaced."""

    def __init__(self, module: Any, **names: Any) -> None:
        self.__dict__.update(names)
        self._module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


@contextmanager
def simulated(world: Any) -> Iterator[None]:
    """Patch the builds that `world` uses so that they run on the simulated machines."""
    undo: list[tuple[Any, str, Any]] = []

    def put(target: Any, name: str, value: Any) -> None:
        undo.append((target, name, target.__dict__[name]))
        setattr(target, name, value)

    before = structlog.get_config()

    def trace(_logger: Any, method: str, event: dict[str, Any]) -> Any:
        process = RUNNING.process
        fields = " ".join(f"{key}={value}" for key, value in event.items() if key not in ("event", "source"))
        world.note(process.name if process else "-", f"{event.get('source')}: {event['event']} {fields}", method)
        if process is not None and process.alive and event["event"] == UNEXPECTED_FAILURE:
            # The product survives a bug in a background loop, but a simulation must not overlook it.
            world.fail(f"{process.name}: {UNEXPECTED_FAILURE}: {fields}")
        raise structlog.DropEvent

    hooks = sys.get_asyncgen_hooks()
    try:
        disk = SimOs(world.rng)
        _patch(disk, put, previous=False)
        if world.mixed_builds:
            _patch(disk, put, previous=True)
        put(external_payloads, "MIN_BYTES", world.min_external_bytes)
        _machine(world.rng, disk, put)
        for previous in {False, world.mixed_builds}:
            system_clock = build_module("clock", previous=previous).SystemClock
            put(system_clock, "monotonic", staticmethod(time.monotonic))
            put(system_clock, "wall", staticmethod(time.time))
        structlog.configure(
            processors=[structlog.processors.format_exc_info, trace],
            wrapper_class=structlog.make_filtering_bound_logger(20),
            logger_factory=structlog.ReturnLoggerFactory(),
            cache_logger_on_first_use=False,
        )
        # Never finalize async generators, because those of killed processes must not run any more code.
        sys.set_asyncgen_hooks(firstiter=None, finalizer=lambda _: None)
        yield
    finally:
        sys.set_asyncgen_hooks(*hooks)
        asyncio._set_running_loop(None)
        for target, name, value in reversed(undo):
            setattr(target, name, value)
        structlog.configure(**before)


def _machine(rng: random.Random, disk: SimOs, put: Callable[[Any, str, Any], None]) -> None:
    """Patch the standard library's clocks, randomness and file access.

    The library itself is patched, because compiled modules look names up there. Nothing else runs in this process
    meanwhile.
    """
    disk.replace_real(put)
    for name in ("monotonic", "perf_counter"):
        put(time, name, partial(_clock, getattr(time, name), Process.monotonic))
    put(time, "time", partial(_clock, time.time, Process.wall))
    put(time, "sleep", _never)
    for name in ("random", "uniform", "randrange", "randint", "choice", "sample", "shuffle", "getrandbits"):
        put(random, name, getattr(rng, name))
    real = random.Random

    def generator(seed: Any = None) -> random.Random:
        return real(rng.getrandbits(64) if seed is None else seed)

    put(random, "Random", generator)
    put(random, "SystemRandom", generator)
    # The reads of the simulated clients have only a few blocks.
    put(nearest_reads, "LARGE_READ_BYTES", 12 * 1024)
    put(secrets, "token_hex", lambda size: rng.randbytes(size).hex())
    put(secrets, "token_bytes", rng.randbytes)
    put(secrets, "randbits", rng.getrandbits)
    put(uuid, "uuid4", lambda: uuid.UUID(bytes=rng.randbytes(16), version=4))
    put(fcntl, "flock", lambda *_: None)


def _clock(real: Callable[[], float], simulated: Callable[[Process], float]) -> float:
    process = RUNNING.process
    return real() if process is None else simulated(process)


def _never(seconds: float) -> None:
    raise AssertionError("nothing may block in the simulation")


@cache
def _load(*, previous: bool) -> str:
    """Import every module that simulated daemons can use, so that none escapes the patches. Return the package name."""
    for part in _PACKAGES:
        package = build_module(part, previous=previous)
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not found.name.endswith(".main"):
                import_module(found.name)
    return package.__name__.partition(".")[0]


def _patch(disk: SimOs, put: Callable[[Any, str, Any], None], *, previous: bool) -> None:
    """Patch the code of the previous or the current build."""
    product = _load(previous=previous)
    modules = {
        name.removeprefix(f"{product}."): module
        for name, module in list(sys.modules.items())
        if name.startswith(f"{product}.") and not name.endswith("_pb2")
    }
    registry = SimpleNamespace(register=lambda _: None, unregister=lambda _: None)
    for name, module in modules.items():
        if module.__dict__.get("ThreadPoolExecutor") is ThreadPoolExecutor:
            put(module, "ThreadPoolExecutor", SimExecutor)
        if "FixedThreadPool" in module.__dict__:
            put(module, "FixedThreadPool", SimExecutor)
        if name.endswith(".daemon") and "HttpEndpoint" in module.__dict__:
            put(module, "HttpEndpoint", SimHttp)
            put(module, "metrics", SimpleNamespace(registry=lambda: registry))
        if name.endswith(".daemon") and "ConsensusConfig" in module.__dict__:
            put(module, "ConsensusConfig", partial(_tuned, module.ConsensusConfig))
    raft_host = partial(modules["consensus.host.raft_host"].RaftHost, log_sync=SimSync)
    put(modules["replica_server.daemon"], "RaftHost", raft_host)
    failure_record = modules["replica_server.disk.failure_record"]
    put(failure_record, "threading", SimpleNamespace(Thread=_InlineThread))
    put(failure_record.DiskFailureReporter, "_report", _report_to_all)
    # Use a new collector, because the product's global one would keep the servers of killed processes alive.
    put(modules["wire.metrics"], "collector", modules["wire.metrics"].WireCollector())
    write_back = modules["block.chunkserver.disk.writeback"]
    put(write_back, "_libc", SimpleNamespace(sync_file_range=disk.sync_file_range))
    put(write_back, "ctypes", SimpleNamespace(get_errno=lambda: errno.EIO))
    if hasattr(write_back, "PART"):
        put(write_back, "PART", write_back.FILE_SIZE)
    file_pool = modules["block.chunkserver.disk.file_pool"]
    put(file_pool, "threading", SimpleNamespace(Event=SimEvent))
    put(file_pool.ChunkPool, "start", start_pool)
    keyring = modules["wire.token"].Keyring
    put(keyring, "load", classmethod(lambda cls, path, clock=None: cls("k1", {"k1": b"k" * 32}, clock)))
    if not previous:
        put(modules["system.syscalls"], "fallocate", disk.posix_fallocate)
        put(modules["crypto.keyring"], "load", lambda path: RUNNING.process.world.master_keys)
    put(modules["mds.daemon"], "create_server", SimGrpcServer)
    put(modules["mds.daemon"], "listen", lambda server, address, tls: server.listen(address))
    put(modules["rpc.mds_client"], "tcp_channel", SimChannel)
    put(modules["coordination.etcd"], "aio", _Wrapped(aio, insecure_channel=SimChannel))


class _InlineThread:
    """A replacement for Thread that runs its target synchronously."""

    def __init__(self, target: Callable[[], None], daemon: bool) -> None:
        self._target = target

    def start(self) -> None:
        process = RUNNING.process
        assert process is not None
        if not process.hangs:
            self._target()

    def join(self, timeout: float) -> None:
        pass


def _report_to_all(word: Any, request: Any, addresses: dict[str, None]) -> bool:
    """Send a final heartbeat to every MDS without waiting for replies, because the process is exiting."""
    process = RUNNING.process
    assert process is not None
    for address in addresses:
        process.world.rpc.tell(process.name, address, "/curve.mds.v1.Heartbeat/Report", request.SerializeToString())
    return True


def _tuned(config: Any, **values: Any) -> Any:
    """Build the consensus configuration with this machine's randomly chosen settings."""
    assert RUNNING.process is not None
    return config(**values | RUNNING.process.consensus)
