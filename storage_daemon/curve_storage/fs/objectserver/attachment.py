"""Ask the MDS to which server the object store's volume is attached, and change that.

The *holder* is whoever the volume is attached to, normally one of the object servers that share it.
"""

from collections.abc import Callable
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, NotFound
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.holder import Holder, ObjectServerHolder
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages

_POLL_TIMEOUT: Final = 3.0
_FENCE_TIMEOUT: Final = 30.0
"""Timeout in seconds for attaching.

It exceeds the MDS's own timeout for fencing, because giving up sooner would only start over with another epoch.
"""


class VolumeAttachment:
    """The MDS's record of the volume, as one object server sees it.

    Args:
        clock: Is set to the time in each reply of the MDS.
        identity: This server.
        on_not_holder: Called whenever a reply shows that the volume is not attached to this server.

    Attributes:
        volume: The volume as the last `poll` returned it. It is empty if the volume is not known to exist.
        holder: The holder of `volume`, or None.
        mds_failing_since: The monotonic time since which polls have failed, or None if the MDS has answered since.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: ClusterClock,
        reference: pb.VolumeRef,
        identity: ObjectServerHolder,
        *,
        on_not_holder: Callable[[], None],
    ) -> None:
        self.path = reference.path
        self.identity = identity
        self.volume = pb.Volume()
        self.holder: Holder | None = None
        self.mds_failing_since: float | None = None
        self._cluster = cluster
        self._clock = clock
        self._reference = reference
        self._on_not_holder = on_not_holder

    @property
    def is_mds_failing(self) -> bool:
        return self.mds_failing_since is not None

    async def poll(self) -> None:
        """Update `volume`, `holder` and `mds_failing_since`."""
        try:
            volume = await self._get_volume(_POLL_TIMEOUT)
            self.holder = holder_messages.decode(volume.holder)
            self.volume = volume
        except NotFound:
            self.volume = pb.Volume()
            self.holder = None
            self.mds_failing_since = None
        except CurveError:
            if self.mds_failing_since is None:
                self.mds_failing_since = self._cluster.clock.monotonic()

    async def fetch_holder(self, timeout: float) -> Holder | None:
        """Return the present holder, without changing `volume` and `holder`. Raises CurveError."""
        return holder_messages.decode((await self._get_volume(timeout)).holder)

    async def _get_volume(self, timeout: float) -> pb.Volume:
        request = pb.GetVolumeRequest(volume=self._reference)
        reply = await self._cluster.mds.namespace.GetVolume(request, timeout=timeout)
        self.mds_failing_since = None
        if reply.now_ms:
            self._clock.update(reply.now_ms / 1000)
        if reply.volume.holder != holder_messages.encode(self.identity):
            self._on_not_holder()
        return reply.volume

    async def attach(self) -> pb.AttachVolumeReply:
        """Attach the volume to this server, which fences all earlier holders. Fails if it has another holder."""
        request = pb.AttachVolumeRequest(volume=self._reference, holder=holder_messages.encode(self.identity))
        attached: pb.AttachVolumeReply = await self._cluster.mds.namespace.AttachVolume(request, timeout=_FENCE_TIMEOUT)
        return attached

    async def release(self, holder: ObjectServerHolder, timeout: float) -> None:
        """Release the volume in the name of `holder`, which may be another server."""
        request = pb.ReleaseVolumeRequest(volume=self._reference, holder=holder_messages.encode(holder))
        await self._cluster.mds.namespace.ReleaseVolume(request, timeout=timeout)
