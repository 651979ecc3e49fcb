"""Restart the pods of a volume whose file system has become read-only after an error, or has shut down.

The node reports such a volume to the MDS. Once its pods are gone, the next pod gets a checked file system on a new
device (see `curve_csi.block.node`).
"""

from dataclasses import dataclass

from curve_csi.recovery import pod_policy
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.node_inventory import MDS_TIMEOUT
from curve_csi.recovery.pod_policy import Pod
from curve_storage.client.cluster import Cluster
from curve_storage.proto import mds_pb2 as mds

EVENT = "CurveVolumeBroken"
MAX_DELAY = 900.0
"""The most seconds that a restart is delayed because the volume keeps breaking."""
_DELAY_FACTOR = 4
_MAX_DELAY_EXPONENT = 10
"""Keeps the power of `_DELAY_FACTOR` within the range of a float, however often a volume breaks."""
_FORGET_AFTER = 3600.0
"""Seconds without a report after which the earlier failures of a volume stop counting."""
_RECHECK_INTERVAL = 30.0
"""Seconds between looks at the pods of a volume that stays broken."""


@dataclass
class _History:
    """What is known about one volume on one node.

    Attributes:
        pods: The UIDs of the pods that had the volume mounted at the last look.
        due: The time of the next look.
        reported: The last time at which the volume was reported.
        failures: How often the volume was broken for a new set of pods.
    """

    pods: frozenset[str] = frozenset()
    due: float = 0.0
    reported: float = 0.0
    failures: int = 0


class BrokenVolumeRecovery:
    """Deletes the pods of broken volumes, whose file system has become read-only or shut down, to get a new mount.

    The delay before a deletion grows if the same volume breaks again. A pod is deleted only if the volume is still
    reported `grace_period` seconds after the pod was first seen. That must be longer than a report stays valid at the
    MDS, or the replacement of a pod could be blamed for the old mount.

    If `restart` is false, the pods only get an event.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, grace_period: float, *, restart: bool) -> None:
        self._cluster = cluster
        self._objects = objects
        self._grace_period = grace_period
        self._restart = restart
        self._volumes: dict[tuple[str, int], _History] = {}

    async def reconcile(self) -> None:
        """Fetch the broken volumes from the MDS, and delete their pods or record events when due. Raises CurveError."""
        now = self._cluster.clock.monotonic()
        reply = await self._cluster.mds.admin.ListBrokenVolumes(mds.Empty(), timeout=MDS_TIMEOUT)
        self._volumes = {key: each for key, each in self._volumes.items() if now - each.reported < _FORGET_AFTER}
        pods: dict[str, list[Pod]] = {}
        for volume in reply.volumes:
            history = self._volumes.setdefault((volume.node, volume.volume_id), _History(due=now))
            history.reported = now
            if history.due <= now:
                if volume.node not in pods:
                    pods[volume.node] = await self._objects.pods_on(volume.node, reply.cluster_id, only_used=True)
                pause = await self._handle(volume, history, pod_policy.using(pods[volume.node], volume.volume_id))
                history.due = self._cluster.clock.monotonic() + pause

    async def _handle(self, volume: mds.BrokenVolume, history: _History, users: list[Pod]) -> float:
        """Tell the pods of a volume, or delete them if it is time, and return the seconds until the next look."""

        async def tell(pod: Pod, outcome: str) -> None:
            message = f"A volume of this pod is broken on node {volume.node}: {volume.reason}. {outcome}"
            await self._objects.record_event(pod, EVENT, message)

        known = history.pods
        history.pods = frozenset(pod.uid for pod in users)
        reason = pod_policy.find_restart_obstacle(users) if self._restart else "csi.nodeLoss.enabled is false"
        if reason:
            for pod in users:
                await tell(pod, f"Delete all pods that use the volume. They are not restarted, because {reason}")
            return _RECHECK_INTERVAL
        # All pods are new since the last look, so this is a new failure. Warn them now, and delete them later.
        if users and known.isdisjoint(history.pods):
            history.failures += 1
            delay = self._delay(volume.volume_id)
            for pod in users:
                await tell(pod, f"The pod will be restarted in about {delay:g} s")
            return delay
        for pod in users:
            # A pod that is seen for the first time may have a working mount, so it waits for the next look.
            if pod.uid not in known:
                continue
            if await self._objects.delete_pod(pod, force=False, disruption=(EVENT, "A volume of the pod is broken")):
                await tell(pod, "The pod was deleted, so that the volume is checked and mounted again")
            else:
                await tell(pod, "Kubernetes refused to delete the pod: see the log of the CSI controller")
        return self._grace_period

    def _delay(self, volume_id: int) -> float:
        """Return the seconds until a restart. Failures on all nodes count, because a pod may move with each restart.

        The first failure waits for one grace period, the second for 4 and the third for 16, up to MAX_DELAY.
        """
        failures = sum(each.failures for (_, number), each in self._volumes.items() if number == volume_id)
        return float(min(self._grace_period * _DELAY_FACTOR ** min(failures - 1, _MAX_DELAY_EXPONENT), MAX_DELAY))
