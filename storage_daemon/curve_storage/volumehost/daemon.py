"""The life cycle of a volume host: wait for the active-host lock, serve, step down for a successor, and exit.

In a container, data processes are killed when their volume host exits. If `hand_over` is configured, a host that has
stepped down or received SIGTERM therefore keeps running until its successor has replaced each of its data processes by
a live upgrade. If the successor dies, the old host becomes active again.

During a rolling update, a node has two volume hosts. The *active* one holds the lock and manages the volumes and
mounts. The other is on *standby*, and only tries to get the lock. A host *steps down* by releasing the lock without
exiting. `hand_over` is the number of seconds for which a stopping host waits for its successor, and 0 turns handovers
off.

A handover takes these steps, in which the two hosts communicate only through file locks (`ActiveHostLock`):

- The new host finds the lock taken, and sets a flag that requests it.
- The old host sees the flag, finishes its operations and steps down. Its data processes continue to serve.
- The new host gets the lock, and replaces those *inherited* processes. Only then does its pod become ready.
- Kubernetes deletes the old pod, whose host has no data processes left and exits at once.
"""

import asyncio
import math
from collections.abc import Callable

from curve_storage.client.config import load_client_config
from curve_storage.clock import Clock, seconds_to_next_tick
from curve_storage.errors import InUse
from curve_storage.proto import volumehost_pb2_grpc
from curve_storage.rpc.server import create_server, listen
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.volumehost.active_lock import ActiveHostLock
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.metrics import VolumeCollector
from curve_storage.volumehost.service import VolumeHostService
from curve_storage.volumehost.supervisor.process_handle import DataProcess

_GRPC_GRACE_SECONDS = 5.0
"""Seconds that gRPC calls in progress get to complete when the server stops."""
_POLL_INTERVAL = 0.25
"""Seconds between checks of the active-host lock and of the exit condition."""
_PATIENT_INTERVAL = 1.0
"""Seconds between checks for a request to hand over. I/O continues while a successor waits."""
_log = logs.get("volumehost")


class VolumeHostDaemon:
    """The volume host process, which alternates between standby and active until it is stopped."""

    def __init__(self, config: VolumeHostConfig, clock: Clock) -> None:
        self._config = config
        self._clock = clock
        self._active_lock = ActiveHostLock(config.root, allows_handover=config.hand_over > 0)
        self._host: VolumeHost | None = None
        # Whether `_host` has resumed its volumes and serves requests.
        self._started = False
        # Whether this process has ever become active.
        self._was_active = False
        # Whether it has ever ceased to be active, even if it is active again now.
        self._has_stepped_down = False
        self._earlier_children: list[DataProcess] = []
        """The data processes that this process started while it was active earlier."""
        self._exit_deadline = math.inf
        self._stop_requested = asyncio.Event()

    def stop(self) -> None:
        """Request that the daemon exits.

        `run` returns as soon as none of the data processes that it started is running, but after `hand_over` seconds at
        the latest.
        """
        self._exit_deadline = min(self._exit_deadline, self._clock.monotonic() + self._config.hand_over)
        self._stop_requested.set()
        if self._host is not None:
            self._host.prepare_to_exit()

    async def run(self) -> None:
        """Run the volume host until `stop` takes effect.

        Raises:
            InUse: Another volume host is active, and `hand_over` is not configured.
        """
        is_active = self._active_lock.try_acquire(request_handover=self._config.hand_over > 0)
        if not is_active and not self._config.hand_over:
            raise InUse(
                "cannot start: another volume host is running in this directory",
                where=str(self._config.root),
                todo="Stop it first",
            )
        address, _, port = self._config.http.rpartition(":")
        credentials = CredentialFiles(lambda: [load_client_config(self._config.client).tls])
        http = HttpEndpoint(
            address, int(port), metrics.registry(), lambda: None, self._readiness_problem, credentials=credentials
        )
        await http.start()
        while not self._should_exit():
            if is_active:
                await self._run_active()
            else:
                await asyncio.sleep(_POLL_INTERVAL)
            # A host that has stepped down takes the lock if it is free, but does not request it, or two hosts would
            # keep taking turns. The exception is in `try_acquire`: it does if the active host has announced that it is
            # leaving.
            is_active = not self._should_exit() and self._active_lock.try_acquire(request_handover=not self._was_active)
        await http.stop()
        _log.info("the volume host has stopped", data_processes=len(self._children()))

    def _readiness_problem(self) -> str | None:
        """Return why the pod is not ready, or None if it is ready.

        In a rolling update, Kubernetes deletes the old pod as soon as the new pod is ready or the old pod is not ready.
        Both pods must avoid that until the handover is complete.
        """
        host = self._host
        if self._has_stepped_down and (host is None or not self._started):
            # Stay ready after stepping down, and also while resuming after a failed successor.
            return None
        if host is None:
            if self._active_lock.holder_refuses_handover:
                # The active host runs without `hand_over`, and never steps down. Only its deletion, which this
                # readiness allows, frees the lock.
                return None
            return "waiting for the previous volume host to step down"
        if host.keeper_problem or not self._started:
            return host.keeper_problem or "attachments are being resumed"
        # Inherited data processes still run in the old pod, and would be killed if Kubernetes deleted it now.
        if self._config.hand_over and (count := len(host.inherited())):
            return (
                f"{count} data process(es) of the previous volume host are not replaced yet; see the log for the reason"
            )
        return None

    def _children(self) -> list[DataProcess]:
        """Return the running data processes that this process has started, now or while it was active earlier."""
        present = self._host.children() if self._host is not None else []
        return [process for process in {*self._earlier_children, *present} if process.alive]

    def _should_exit(self) -> bool:
        """Return whether a stop was requested and the process may exit now."""
        if not self._stop_requested.is_set():
            return False
        # An operation in progress may still start a new data process.
        busy = self._host is not None and self._host.busy
        return self._clock.monotonic() >= self._exit_deadline or not (busy or self._children())

    async def _wait_until(
        self, done: Callable[[], bool], task: asyncio.Task[None] | None = None, *, patient: bool = False
    ) -> None:
        """Wait until `done` returns true or `task` completes.

        If this volume host is asked to stop meanwhile, tell the standby volume host, so that it takes over. With
        `patient`, which suits a wait that can last for days, `done` is checked less often until the stop is requested.
        """
        stop_requested = asyncio.create_task(self._stop_requested.wait())
        try:
            while not (done() or (task is not None and task.done())):
                if stop_requested.done():
                    self._active_lock.announce_leaving()
                if patient and not stop_requested.done():
                    # Periodic tasks that end their pauses on the same tick share one wake-up of the process.
                    pause = seconds_to_next_tick(_PATIENT_INTERVAL, self._clock.monotonic())
                else:
                    pause = _POLL_INTERVAL
                # The stop request and `task` cut the pause short. `asyncio.wait` would not pause for a finished one.
                if waiting := [each for each in (stop_requested, task) if each is not None and not each.done()]:
                    await asyncio.wait(waiting, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
                else:
                    await asyncio.sleep(_POLL_INTERVAL)
        finally:
            stop_requested.cancel()

    async def _run_active(self) -> None:
        """Run as the active volume host until the process must exit or another host requests the lock."""
        host = self._host = VolumeHost(self._config, self._clock)
        self._started = False
        self._was_active = True
        collector = VolumeCollector(host)
        metrics.registry().register(collector)
        starting = asyncio.create_task(host.start())
        # The start waits for the keeper without a time limit, so a request to stop must be able to cancel it.
        await self._wait_until(self._should_exit, starting)
        if starting.done():
            starting.result()
            await self._serve(host)
        else:
            starting.cancel()
            await asyncio.wait([starting])
        await host.stop()
        metrics.registry().unregister(collector)
        self._earlier_children = self._children()
        self._host = None
        self._has_stepped_down = True
        # An exiting process keeps the lock, so that it is released only after all operations of this host have ended.
        if not self._should_exit():
            self._active_lock.release()
            _log.info(
                "stepped down so that another volume host can become active", data_processes=len(self._earlier_children)
            )

    async def _serve(self, host: VolumeHost) -> None:
        """Serve gRPC requests until the process must exit or step down, then wait for the operations in progress."""
        server = create_server()
        volumehost_pb2_grpc.add_VolumeHostServicer_to_server(VolumeHostService(host), server)
        listen(server, f"unix:{self._config.socket}")
        await server.start()
        self._started = True
        _log.info(
            "the volume host is active and serving requests",
            socket=str(self._config.socket),
            volumes=len(host.attachments),
        )
        replacing = asyncio.create_task(host.replace_inherited()) if self._config.hand_over else None
        await self._wait_until(lambda: self._should_exit() or self._active_lock.is_handover_requested(), patient=True)
        if replacing is not None:
            replacing.cancel()
        await server.stop(_GRPC_GRACE_SECONDS)
        # This process keeps running, so its operations must complete before the next host becomes active.
        await self._wait_until(lambda: self._should_exit() or not host.busy)
