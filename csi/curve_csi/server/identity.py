"""The CSI identity service, which reports the driver's name, capabilities and readiness."""

from collections.abc import Awaitable, Callable
from typing import Any

from google.protobuf.wrappers_pb2 import BoolValue

import curve_storage
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc


class IdentityService(csi_pb2_grpc.IdentityServicer):
    """Implements the CSI identity service. `ready` returns whether the backend is reachable.

    An unreachable backend is reported as "not ready" and never as an error. A failing probe would restart the pod,
    which does not help when the MDS is down.
    """

    def __init__(
        self, driver: str, ready: Callable[[], Awaitable[bool]], *, topology: bool = True, snapshots: bool = False
    ) -> None:
        self._snapshots = snapshots
        self._topology = topology
        self._driver = driver
        self._ready = ready

    async def GetPluginInfo(self, request: csi.GetPluginInfoRequest, context: Any) -> csi.GetPluginInfoResponse:
        return csi.GetPluginInfoResponse(name=self._driver, vendor_version=curve_storage.__version__)

    async def GetPluginCapabilities(
        self, request: csi.GetPluginCapabilitiesRequest, context: Any
    ) -> csi.GetPluginCapabilitiesResponse:
        service = csi.PluginCapability.Service
        expansion = csi.PluginCapability.VolumeExpansion
        kinds = [service.CONTROLLER_SERVICE]
        if self._topology:
            kinds.append(service.VOLUME_ACCESSIBILITY_CONSTRAINTS)
        if self._snapshots:
            kinds += [service.GROUP_CONTROLLER_SERVICE, service.SNAPSHOT_METADATA_SERVICE]
        return csi.GetPluginCapabilitiesResponse(
            capabilities=[
                *(csi.PluginCapability(service=service(type=kind)) for kind in kinds),
                csi.PluginCapability(volume_expansion=expansion(type=expansion.ONLINE)),
            ]
        )

    async def Probe(self, request: csi.ProbeRequest, context: Any) -> csi.ProbeResponse:
        return csi.ProbeResponse(ready=BoolValue(value=await self._ready()))
