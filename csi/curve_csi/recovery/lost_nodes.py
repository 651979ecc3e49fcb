"""Fence a node that has stopped both its storage heartbeats and its kubelet, then let Kubernetes move its pods.

The MDS lists the node as the holder of its volumes until the last step, so any later check completes an interrupted
recovery. All controller replicas run this concurrently, so that none has to wait for the lease of a leader that was on
the lost node. The `inventory` is that list: each node (`holder`) with the volumes and mounts that it has.

To fence a node is to make the storage reject its writes, so that its pods can safely start elsewhere. The steps are:
fence the volumes and file system mounts, taint the node, delete the pods, delete the VolumeAttachments, and release the
mounts at the MDS.

`pod_policy` makes a *plan*, which lists the volumes and file systems to fence, and sorts the node's pods:

- `moved` pods are force-deleted, so that they start on another node.
- `left` pods stay, for example because they have a local volume or belong to a DaemonSet. What only they use is not
  fenced, so that they continue if the node returns.
- `recreated` pods are among those that stay, but lose their mount, because all pods of a node share one mount of each
  file system. They are deleted gracefully, so that their owners replace them.

A node counts as lost only if two independent signals agree: the MDS has had no heartbeat from it for `after` seconds
(`silent_ms`), and its kubelet has stopped or its Node is not ready or gone. Nothing is fenced while so many kubelets
have stopped that the fault may be at the control plane.

A file system mount is fenced by *evicting* it at the metaservers, and is later *released*, which removes it from the
MDS's list. Each step drops from the plan whatever it has failed for, so that the later steps leave that in place for
the next attempt.
"""

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path

from curve_csi.recovery import pod_policy
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.kubelet_leases import MAX_OBSERVATION_GAP, KubeletMonitor
from curve_csi.recovery.node_inventory import NodeInventory
from curve_kube.objects.storage import VolumeAttachment
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Aborted, CurveError, FailedPrecondition
from curve_storage.fs.admin.eviction import evict
from curve_storage.model.pool_names import is_local_pool
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry import logs

_LEASES_PER_SECOND = 100
"""The rate of reading Leases above which the checks become less frequent."""
_MAX_PAUSE = MAX_OBSERVATION_GAP / 2
MAX_CONCURRENT_NODES = 8
"""The maximum number of nodes that are recovered concurrently."""
_FENCE_TIMEOUT = 10.0
_RECHECK_INTERVAL = 5.0
"""Seconds until a recovered node is checked again, because its remaining pods may have been deleted since."""
_MASS_OUTAGE = (
    "The node has missed its storage heartbeats but was not fenced: at least half of all kubelets have stopped, so the "
    "control plane itself may be cut off. If the node is powered off, give it the out-of-service taint"
)
log = logs.get("curve_csi.recovery")


class LostNodeRecovery:
    """Detects lost nodes, fences them, and deletes their pods and VolumeAttachments.

    Args:
        after: Seconds without storage heartbeats after which a node can be declared lost.
        mounts: The directory in which the file system driver keeps its mounts on each node.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, after: float, mounts: Path) -> None:
        self._cluster = cluster
        self._objects = objects
        self._after = after
        self._mounts = mounts
        self._kubelets = KubeletMonitor(cooldown=after)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        # The earliest time of the next recovery attempt for each node that has had one.
        self._due: dict[str, float] = {}
        self._known_nodes: set[str] = set()
        """The nodes that are known to belong to this Kubernetes cluster, rather than to another user of the storage.

        They are remembered because that cannot be determined once a node and its pods are deleted.
        """
        self._evicted: dict[int, str] = {}
        """For each fenced file system mount that the MDS still lists, the version of its node's Lease at that time."""

    async def reconcile(self, inventory: NodeInventory) -> None:
        """Start a recovery task for each node that has missed heartbeats for long enough. Raises CurveError."""
        self._tasks = {name: task for name, task in self._tasks.items() if not task.done()}
        self._due = {name: due for name, due in self._due.items() if name in inventory.nodes}
        self._known_nodes &= inventory.nodes.keys()
        await self._release_evicted(inventory)
        if not inventory.nodes:
            return
        # The Leases are read even while all is well. A kubelet's silence counts only from when its last renewal was
        # seen, so a later start would delay every recovery.
        leases = await self._objects.leases()
        now = self._cluster.clock.monotonic()
        self._kubelets.observe(leases, now)
        # A node that has a Lease belongs to this Kubernetes cluster.
        self._known_nodes.update(name for name in inventory.nodes if self._kubelets.version(name))
        # The nodes that have waited longest go first, so that the limit on concurrent tasks starves none.
        for name in sorted(inventory.nodes, key=lambda name: self._due.get(name, 0.0)):
            is_silent = inventory.nodes[name].silent_ms >= 1000 * self._after
            is_due = name not in self._tasks and now >= self._due.get(name, now)
            if is_silent and is_due and len(self._tasks) < MAX_CONCURRENT_NODES:
                self._tasks[name] = asyncio.create_task(self._run_recovery(inventory, inventory.nodes[name]))

    def choose_pause(self, inventory: NodeInventory, interval: float) -> float:
        """Return the seconds until the next check.

        That is `interval`, or more in a large cluster, but never beyond the moment at which a node can count as lost.
        """
        usual = max(interval, min(self._kubelets.count / _LEASES_PER_SECOND, _MAX_PAUSE))
        waits = (
            max(self._after - node.silent_ms / 1000, self._kubelets.seconds_until_stopped(name))
            for name, node in inventory.nodes.items()
        )
        return min([usual, *(wait for wait in waits if wait > 0)])

    def stop(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def _release_evicted(self, inventory: NodeInventory) -> None:
        """Release the evicted mounts of nodes that returned before their recovery finished.

        An evicted mount no longer works, so its pods must be recreated. Another check of the controller does that, but
        only once the MDS has stopped listing the mount.

        A heartbeat does not prove that a node has returned, because after an MDS leader change every node appears to
        have sent one. The kubelet must have renewed its Lease too.
        """
        dead = [(node, each) for node in inventory.nodes.values() for each in node.mounts if each.id in self._evicted]
        self._evicted = {mount.id: self._evicted[mount.id] for _, mount in dead}
        if returned := [(node.name, mount) for node, mount in dead if node.silent_ms < 1000 * self._after]:
            self._kubelets.observe(await self._objects.leases(), self._cluster.clock.monotonic())
            for name, mount in returned:
                if self._kubelets.version(name) != self._evicted[mount.id]:
                    await self._release(mount)

    async def _release(self, mount: mds.HeldMount) -> None:
        request = filesystems_pb2.ReleaseRequest(mount_id=mount.id)
        await self._cluster.mds.filesystems.ReleaseMount(request, timeout=_FENCE_TIMEOUT)

    async def _run_recovery(self, inventory: NodeInventory, holder: mds.HoldingNode) -> None:
        pause = 0.0
        try:
            if await self._recover_if_lost(inventory, holder):
                pause = _RECHECK_INTERVAL
        # Another controller replica was faster, or the node sent a heartbeat.
        except (Aborted, FailedPrecondition) as error:
            log.info(
                "recovery of an unresponsive node was interrupted; checking it again",
                node=holder.name,
                reason=str(error),
            )
        except CurveError as error:
            log.warning("failed to recover an unresponsive node; retrying", node=holder.name, reason=str(error))
        except Exception:
            log.exception("unexpected error while recovering an unresponsive node; retrying", node=holder.name)
        self._due[holder.name] = self._cluster.clock.monotonic() + pause

    async def _recover_if_lost(self, inventory: NodeInventory, holder: mds.HoldingNode) -> bool:
        """Fence an unresponsive node and move its pods, provided that its kubelet has stopped too.

        Return True if the node was handled or is not part of this Kubernetes cluster, and False if it does not count as
        lost yet.
        """
        objects = self._objects
        name = holder.name
        node = await objects.node(name)
        if node is not None and node.is_ready and not self._kubelets.has_stopped(name):
            return False
        # Most kubelets must have been seen to renew their Leases. That is not yet so just after the polling has begun,
        # which is not worth an event.
        if not self._kubelets.is_trustworthy:
            if self._kubelets.is_mass_outage and node is not None:
                await objects.record_event(name, "CurveTooManyNodesLost", _MASS_OUTAGE)
            return False
        node_pods = await objects.pods_on(name, inventory.cluster)
        found = await asyncio.gather(*(objects.attachment(inventory.handle(each), name) for each in holder.volumes))
        attachments = {volume.id: each for volume, each in zip(holder.volumes, found, strict=True) if each is not None}
        if node is not None or node_pods or attachments:
            self._known_nodes.add(name)
        if name not in self._known_nodes:
            # The node does not belong to this Kubernetes cluster.
            return True
        # Mounts elsewhere on the node were not made by the driver, and are left alone.
        driver_mounts = [each for each in holder.mounts if Path(each.path).is_relative_to(self._mounts)]
        volumes = _fenceable_volumes(holder, node_pods, attachments)
        plan = pod_policy.plan(node_pods, volumes, {each.filesystem for each in driver_mounts})
        mounts = _planned_mounts(plan, driver_mounts)
        # Fence unless the plan is empty. `moved` pods are force-deleted to run elsewhere. `recreated` pods cannot move,
        # but lose a mount that they share with a moved pod. That mount is in `mounts`, so they need no test here.
        if plan.volumes or mounts or plan.moved:
            plan = await self._fence(name, plan, mounts)
            mounts = _planned_mounts(plan, mounts)
        # Test again, because what could not be fenced has left the plan. Now `recreated` can be all that remains.
        # Say moved pod A and recreated pod B share a mount, which was fenced, but A's block volume could not be. A
        # leaves the plan, and takes its volume and the mount with it. B's mount is dead, so B must still be deleted.
        if plan.volumes or mounts or plan.moved or plan.recreated:
            plan = await self._move_pods(inventory, holder, plan, mounts, attachments)
        for pod, reason in plan.left:
            await objects.record_event(
                pod, "CurvePodNotMoved", f"Node {name} is lost, but this pod was not moved: {reason}"
            )
        return True

    async def _move_pods(
        self,
        inventory: NodeInventory,
        holder: mds.HoldingNode,
        plan: pod_policy.Plan,
        mounts: Sequence[mds.HeldMount],
        attachments: Mapping[int, VolumeAttachment],
    ) -> pod_policy.Plan:
        """Delete the pods of a fenced node, and free their storage. Return the plan without what has failed."""
        objects = self._objects
        name = holder.name
        # The taint comes first, or replacement pods could be scheduled on this node while it still counts as ready.
        # It records the version of the Lease, so that it can be lifted once the kubelet renews that.
        await objects.taint_node(name, self._kubelets.version(name))
        # Only pods whose storage has been fenced are left in the plan.
        to_delete = [*plan.moved, *plan.recreated]
        deleted = await asyncio.gather(*(objects.delete_pod(pod, force=pod in plan.moved) for pod in to_delete))
        plan = pod_policy.exclude_undeleted(
            plan, [pod for pod, done in zip(to_delete, deleted, strict=True) if not done]
        )
        await self._record_events(name, plan)
        # Kubernetes would wait six minutes for the kubelet to report that it has unmounted the volumes.
        await objects.mark_not_in_use(
            name, [inventory.handle(each) for each in holder.volumes if each.id in plan.volumes]
        )
        for number in plan.volumes & attachments.keys():
            await objects.delete_attachment(attachments[number])
        for mount in _planned_mounts(plan, mounts):
            await self._release(mount)
        return plan

    async def _fence(self, name: str, plan: pod_policy.Plan, mounts: list[mds.HeldMount]) -> pod_policy.Plan:
        """Fence a lost node's volumes and file system mounts, and return the plan without those for which that failed.

        Raises FailedPrecondition if the node has sent a heartbeat in the meantime.
        """
        tokens = await self._request_fencing(name, mounts=[each.id for each in mounts])
        unfenced_volumes: list[int] = []
        unfenced_filesystems: list[str] = []

        async def fence_volume(number: int) -> None:
            try:
                await self._request_fencing(name, volumes=[number])
            except CurveError as error:
                unfenced_volumes.append(number)
                await self._report_unfenced(name, f"volume {number}", error)

        async def evict_mount(mount: mds.HeldMount) -> None:
            # A mount without a token was released in the meantime.
            if mount.id not in tokens:
                return
            try:
                await evict(self._cluster, mount.filesystem, mount.id, tokens[mount.id], _FENCE_TIMEOUT)
                self._evicted[mount.id] = self._kubelets.version(name)
            except CurveError as error:
                unfenced_filesystems.append(mount.filesystem)
                await self._report_unfenced(name, f"file system {mount.filesystem}", error)

        # Each one is fenced in its own call, so that one failure does not hold up the others.
        await asyncio.gather(*map(fence_volume, sorted(plan.volumes)), *map(evict_mount, mounts))
        return pod_policy.exclude_unfenced(plan, unfenced_volumes, unfenced_filesystems)

    async def _request_fencing(
        self, name: str, *, volumes: Sequence[int] = (), mounts: Sequence[int] = ()
    ) -> Mapping[int, bytes]:
        """Have the MDS fence `volumes`, and return for each of `mounts` the token with which it can be evicted.

        The MDS checks the node's heartbeats again, because the caller's information may be stale.
        """
        request = mds.FenceNodeRequest(node=name, silent_ms=int(1000 * self._after), volumes=volumes, mounts=mounts)
        reply: mds.FenceNodeReply = await self._cluster.mds.admin.FenceNode(request, timeout=_FENCE_TIMEOUT)
        return reply.tokens

    async def _report_unfenced(self, name: str, what: str, error: CurveError) -> None:
        log.warning(
            "failed to fence a lost node; the affected pods are not moved yet", node=name, what=what, reason=str(error)
        )
        message = (
            f"The node is lost, but {what} could not be fenced, so its pods are not moved yet. Check `curve status`"
        )
        await self._objects.record_event(name, "CurveFencingFailed", message)

    async def _record_events(self, name: str, plan: pod_policy.Plan) -> None:
        """Record events for the fenced node and for each deleted pod."""
        why = f"its kubelet has stopped or is not ready, and it has sent no storage heartbeat for {self._after:g} s"
        events = [
            self._objects.record_event(name, "CurveNodeFenced", f"The node was fenced from the storage because {why}")
        ]
        for pod in plan.moved:
            message = f"The pod was force-deleted so that it can run elsewhere. Node {name} was fenced because {why}"
            events.append(self._objects.record_event(pod, "CurveNodeFenced", message))
        for pod in plan.recreated:
            message = f"The pod was deleted so that it is recreated: its mount was fenced with node {name}"
            events.append(self._objects.record_event(pod, "CurveMountDead", message))
        await asyncio.gather(*events)


def _fenceable_volumes(
    holder: mds.HoldingNode, pods: Sequence[pod_policy.Pod], attachments: Mapping[int, VolumeAttachment]
) -> set[int]:
    """Return the IDs of the volumes that Kubernetes uses on a lost node and that another node could take over."""
    # Include volumes that a pod uses although their VolumeAttachment has been removed.
    used = {volume.id for volume in holder.volumes if any(volume.id in pod.volumes for pod in pods)}
    # No other node can take over a local volume, and fencing it would wait for the lost node's own disk.
    local = {volume.id for volume in holder.volumes if is_local_pool(volume.pool)}
    return (used | attachments.keys()) - local


def _planned_mounts(plan: pod_policy.Plan, mounts: Sequence[mds.HeldMount]) -> list[mds.HeldMount]:
    """Return the mounts whose file systems are still in the plan."""
    return [each for each in mounts if each.filesystem in plan.filesystems]
