"""The node plugin makes itself known to the kubelet, so no registrar container is needed: it serves
pluginregistration.Registration on `<folder>/<driver>-reg.sock`, which the kubelet watches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from grpc import aio

from curve_csi.proto import pluginregistration_pb2 as registration
from curve_csi.proto import pluginregistration_pb2_grpc
from curve_storage.rpc.server import listen, make_server
from curve_storage.telemetry import logs

VERSIONS = ("1.0.0",)
# Seconds between two looks at what the node says of itself. Until a lost zone is noticed, the external-provisioner
# fails for claims whose first pod is to run there, and it keeps what it has seen of the node for each of them.
LOOK_EVERY = 15.0
AGAIN = 1.0  # seconds until the next try while the kubelet does not know the driver
UNNOTICED = 60.0  # seconds between complaints that no kubelet has come
log = logs.get("curve_csi.server.registration")


class RegistrationService(pluginregistration_pb2_grpc.RegistrationServicer):
    """`endpoint`: path of the CSI socket as the kubelet sees it."""

    def __init__(self, driver: str, endpoint: str) -> None:
        self._driver = driver
        self._endpoint = endpoint
        self.registered = False
        self.error = ""

    async def GetInfo(self, request: registration.InfoRequest, context: Any) -> registration.PluginInfo:
        return registration.PluginInfo(
            type="CSIPlugin", name=self._driver, endpoint=self._endpoint, supported_versions=VERSIONS
        )

    async def NotifyRegistrationStatus(
        self, request: registration.RegistrationStatus, context: Any
    ) -> registration.RegistrationStatusResponse:
        self.registered = request.plugin_registered
        self.error = request.error
        if request.plugin_registered:
            log.info("registered", driver=self._driver)
        else:
            log.error("registration refused", driver=self._driver, error=request.error)
        return registration.RegistrationStatusResponse()


class Registration:
    """The socket in the kubelet's folder. The kubelet asks NodeGetInfo when it appears and forgets the driver when it
    goes: made anew, it does both."""

    def __init__(self, folder: Path, driver: str, endpoint: str) -> None:
        self._path = folder / f"{driver}-reg.sock"
        self._service = RegistrationService(driver, endpoint)
        self._server: aio.Server | None = None

    @property
    def noticed(self) -> bool:
        """A kubelet has taken it, or has said why not."""
        return self._service.registered or bool(self._service.error)

    async def open(self) -> None:
        server = make_server()
        pluginregistration_pb2_grpc.add_RegistrationServicer_to_server(self._service, server)
        listen(server, f"unix:{self._path}")
        await server.start()
        self._server = server

    async def close(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            await server.stop(grace=5)
        self._path.unlink(missing_ok=True)

    async def follow(self, facts: Callable[[], Awaitable[Mapping[str, str]]], period: float = LOOK_EVERY) -> None:
        """Registers anew whenever `facts` (what NodeGetInfo says) have changed: the kubelet itself never asks again, so
        a node that gets its zone later would stay without. Runs until it is cancelled, whatever fails."""
        told: Mapping[str, str] | None = None
        while True:
            try:
                if self._server is None:
                    await self.open()
                before, told = told, await facts()
                if before is not None and told != before:
                    log.info("registering anew", before=dict(before), now=dict(told))
                    await self.close()
                    await self.open()
            except Exception as error:
                log.warning("what the node says of itself is not up to date", error=str(error))
                told = told or {}  # nobody knows what the kubelet was told at first, so it is told again
            await asyncio.sleep(period if self._server is not None else min(period, AGAIN))


async def complain_until_noticed(registrations: Sequence[Registration], period: float = UNNOTICED) -> None:
    """Where several folders are offered all are made, so nothing else tells that the kubelet has none of them."""
    while True:
        await asyncio.sleep(period)
        if any(each.noticed for each in registrations):
            return
        log.error(
            "no kubelet has registered the driver: no volume can be used on this node",
            todo="Add the --root-dir of its kubelet to otherKubeletDirs of the chart curve-csi",
        )
