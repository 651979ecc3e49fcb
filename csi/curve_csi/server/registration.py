"""Register the node plugin with the kubelet, so that no node-driver-registrar container is needed.

The plugin serves pluginregistration.Registration on `<directory>/<driver>-reg.sock`, in a directory that the kubelet
watches.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from grpc import aio

from curve_csi.proto import pluginregistration_pb2 as registration
from curve_csi.proto import pluginregistration_pb2_grpc
from curve_storage.aio.repeat import repeat
from curve_storage.rpc.server import create_server, listen
from curve_storage.telemetry import logs

VERSIONS = ("1.0.0",)
# Seconds between checks of the node's topology. Until a removed zone is noticed, the external-provisioner fails for
# PVCs whose first pod is scheduled on this node, and it caches the node's topology for each of them.
TOPOLOGY_CHECK_INTERVAL = 15.0
# Seconds between attempts to reopen the registration socket.
RETRY_INTERVAL = 1.0
# Seconds between error messages while no kubelet has registered the driver.
UNREGISTERED_LOG_INTERVAL = 60.0
log = logs.get("curve_csi.server.registration")


class RegistrationService(pluginregistration_pb2_grpc.RegistrationServicer):
    """Answers the kubelet's registration calls. `endpoint` is the path of the CSI socket as the kubelet sees it."""

    def __init__(self, driver: str, endpoint: str) -> None:
        self._driver = driver
        self._endpoint = endpoint
        self.registered = False
        self.has_responded = False

    async def GetInfo(self, request: registration.InfoRequest, context: Any) -> registration.PluginInfo:
        return registration.PluginInfo(
            type="CSIPlugin", name=self._driver, endpoint=self._endpoint, supported_versions=VERSIONS
        )

    async def NotifyRegistrationStatus(
        self, request: registration.RegistrationStatus, context: Any
    ) -> registration.RegistrationStatusResponse:
        self.registered = request.plugin_registered
        self.has_responded = True
        if request.plugin_registered:
            log.info("the kubelet registered the CSI driver", driver=self._driver)
        else:
            log.error("the kubelet refused to register the driver", driver=self._driver, error=request.error)
        return registration.RegistrationStatusResponse()


class Registration:
    """The registration socket in the kubelet's plugin directory.

    The kubelet calls NodeGetInfo when the socket appears, and deregisters the driver when it disappears. Recreating the
    socket therefore refreshes the registration.
    """

    def __init__(self, directory: Path, driver: str, endpoint: str) -> None:
        self._path = directory / f"{driver}-reg.sock"
        self._service = RegistrationService(driver, endpoint)
        self._server: aio.Server | None = None

    @property
    def has_kubelet_responded(self) -> bool:
        """Whether a kubelet has accepted or refused the registration."""
        return self._service.has_responded

    async def open(self) -> None:
        self._service.registered = False
        server = create_server()
        pluginregistration_pb2_grpc.add_RegistrationServicer_to_server(self._service, server)
        listen(server, f"unix:{self._path}")
        await server.start()
        self._server = server

    async def close(self) -> None:
        server = self._server
        self._server = None
        if server is not None:
            await server.stop(grace=5)
        self._path.unlink(missing_ok=True)

    async def keep_registered(
        self, get_topology: Callable[[], Awaitable[Mapping[str, str]]], period: float = TOPOLOGY_CHECK_INTERVAL
    ) -> None:
        """Register again when the last attempt has failed or the topology changes, until the task is cancelled.

        The kubelet never repeats NodeGetInfo by itself, so a node that is labeled later would never get its zone. It
        also does not retry a failed registration (kubernetes/kubernetes#118317). Errors are logged and retried.
        """
        # The topology that the kubelet is assumed to have. It is None until the first check, which only records it.
        registered: Mapping[str, str] | None = None

        async def refresh() -> None:
            nonlocal registered
            try:
                if self._server is None:
                    await self.open()
                elif self.has_kubelet_responded and not self._service.registered:
                    log.warning("the kubelet has not accepted the driver; registering it again")
                    await self.close()
                    await self.open()
                before = registered
                registered = await get_topology()
                if before is not None and registered != before:
                    log.info(
                        "node topology changed; registering the driver again", before=dict(before), now=dict(registered)
                    )
                    await self.close()
                    await self.open()
            except Exception:
                # If the first check fails, it is unknown what the kubelet has received. Assume that it has no topology,
                # so that finding one later causes a new registration.
                registered = registered or {}
                raise

        await repeat(
            "kubelet registration",
            refresh,
            interval=lambda: period if self._server is not None else min(period, RETRY_INTERVAL),
            log=log,
            failure="failed to refresh the node's topology at the kubelet; retrying",
        )


async def log_until_registered(
    registrations: Sequence[Registration], period: float = UNREGISTERED_LOG_INTERVAL
) -> None:
    """Log an error periodically until a kubelet has responded to one of the registrations.

    All configured directories are created, so nothing else would reveal that the kubelet watches none of them.
    """

    async def complain() -> None:
        log.error(
            "no kubelet has registered the driver: no volume can be used on this node",
            hint="Add the --root-dir of its kubelet to the Helm value csi.otherKubeletDirs",
        )

    def has_responded() -> bool:
        return any(each.has_kubelet_responded for each in registrations)

    await repeat("registration check", complain, interval=period, pause_first=True, until=has_responded, log=log)
