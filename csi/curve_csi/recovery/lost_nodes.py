"""A node that is silent at the storage and whose kubelet has stopped: it is fenced, and then Kubernetes may go on.

The MDS names the node as the holder until the last step, so that whoever looks next finishes what was begun. All
replicas of the controller do this side by side: none has to wait for the lease of a leader that was on the lost node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from itertools import compress
from pathlib import Path

from curve_csi.recovery import kubelet_leases, pod_policy
from curve_csi.recovery.kube_objects import Objects
from curve_csi.recovery.kubelet_leases import Kubelets
from curve_csi.recovery.node_inventory import Holdings
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Aborted, CurveError, FailedPrecondition
from curve_storage.fs.admin.eviction import evict
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import mds_pb2 as mds
from curve_storage.telemetry import logs

SUSPECT = 0.4
"""Of the time after which a node is lost: from then on the kubelets are watched. Living nodes are heard sooner."""
AT_ONCE = 8
"""Nodes that are dealt with at a time."""
_FENCE_DEADLINE = 10.0
_AGAIN = 5.0
"""Seconds until a node that was dealt with is looked at again: its pods may have been deleted since."""
log = logs.get("curve_csi.recovery")


class LostNodes:
    """after: seconds of silence. mounts: the folder in which the file system's driver has its mounts on the nodes."""

    def __init__(self, cluster: Cluster, objects: Objects, after: float, mounts: Path) -> None:
        self._cluster = cluster
        self._objects = objects
        self._after = after
        self._mounts = mounts
        self._kubelets = Kubelets(calm=after)
        self._work: dict[str, asyncio.Task[None]] = {}
        self._due: dict[str, float] = {}
        self._ours: set[str] = set()
        """Holders that were seen to be of this Kubernetes: nothing tells that of a deleted node whose pods are gone."""
        self._evicted: dict[int, str] = {}
        """Mounts that are dead, and that the MDS still lists: the version that their node's Lease had then."""

    async def look(self, holdings: Holdings) -> None:
        """Begins what is to be done. Raises CurveError."""
        self._work = {name: task for name, task in self._work.items() if not task.done()}
        self._due = {name: due for name, due in self._due.items() if name in holdings.nodes}
        self._ours &= holdings.nodes.keys()
        await self._release_evicted(holdings)
        if all(node.silent_ms < 1000 * SUSPECT * self._after for node in holdings.nodes.values()):
            return
        leases = await self._objects.leases()
        now = self._cluster.clock.monotonic()
        self._kubelets.see(leases, now)
        self._ours.update(filter(self._kubelets.version, holdings.nodes))
        for name in sorted(holdings.nodes, key=lambda name: self._due.get(name, 0.0)):
            waits = name in self._work or now < self._due.get(name, now) or len(self._work) >= AT_ONCE
            if name and holdings.nodes[name].silent_ms >= 1000 * self._after and not waits:
                self._work[name] = asyncio.create_task(self._deal_with(holdings, holdings.nodes[name]))

    def stop(self) -> None:
        for task in self._work.values():
            task.cancel()

    async def _release_evicted(self, holdings: Holdings) -> None:
        """Of nodes that were back before the last step: only so are their pods found to have dead mounts. The kubelet
        has to be back, too: at a new leader of the MDS no node is silent."""
        dead = [(node, each) for node in holdings.nodes.values() for each in node.mounts if each.id in self._evicted]
        self._evicted = {mount.id: self._evicted[mount.id] for _, mount in dead}
        if heard := [(node.name, mount) for node, mount in dead if node.silent_ms < 1000 * self._after]:
            self._kubelets.see(await self._objects.leases(), self._cluster.clock.monotonic())
            for name, mount in heard:
                if self._kubelets.version(name) != self._evicted[mount.id]:
                    await self._release(mount)

    async def _release(self, mount: mds.HeldMount) -> None:
        request = filesystems_pb2.ReleaseRequest(mount_id=mount.id)
        await self._cluster.mds.filesystems.ReleaseMount(request, timeout=_FENCE_DEADLINE)

    async def _deal_with(self, holdings: Holdings, held: mds.HoldingNode) -> None:
        pause = 0.0
        try:
            if await self._judge(holdings, held):
                pause = _AGAIN
        except (Aborted, FailedPrecondition) as error:  # the other replica was faster, or the node was heard
            log.info("a silent node is looked at again", node=held.name, reason=str(error))
        except CurveError as error:
            log.warning("a silent node cannot be dealt with yet", node=held.name, reason=str(error))
        except Exception:
            log.exception("a silent node cannot be dealt with", node=held.name)
        self._due[held.name] = self._cluster.clock.monotonic() + pause

    async def _judge(self, holdings: Holdings, held: mds.HoldingNode) -> bool:
        """Whether it is lost, and all was done that can be."""
        objects, name = self._objects, held.name
        node = await objects.node(name)
        if kubelet_leases.ready(node) and not self._kubelets.stopped(name):
            return False
        if not self._kubelets.trusted:
            if self._kubelets.crowded and node is not None:
                await objects.tell(
                    name,
                    "CurveTooManyNodesLost",
                    "The node is silent but not fenced: half of all kubelets or more have stopped, so it may be the "
                    "control plane that is cut off. If the node is off, give it the out-of-service taint",
                )
            return False
        there = await objects.pods_on(name, holdings.cluster)
        found = await asyncio.gather(*(objects.attachment(holdings.handle(each), name) for each in held.volumes))
        attachments = {volume.id: each for volume, each in zip(held.volumes, found, strict=True) if each is not None}
        if node is not None or there or attachments:
            self._ours.add(name)
        if name not in self._ours:
            return True  # no machine of this Kubernetes
        mounts = [each for each in held.mounts if Path(each.path).is_relative_to(self._mounts)]
        # also a pod's volume whose VolumeAttachment somebody has removed
        used = {volume.id for volume in held.volumes if any(volume.id in pod.volumes for pod in there)}
        plan = pod_policy.plan(there, used | attachments.keys(), {each.filesystem for each in mounts})
        mounts = [each for each in mounts if each.filesystem in plan.filesystems]
        if plan.volumes or mounts or plan.moved:
            plan = await self._fence(name, plan, mounts)
            mounts = [each for each in mounts if each.filesystem in plan.filesystems]
        if plan.volumes or mounts or plan.moved or plan.renewed:
            await objects.shun(name, self._kubelets.version(name))
            doomed = [*plan.moved, *plan.renewed]
            deleted = await asyncio.gather(*(objects.delete_pod(pod, force=pod in plan.moved) for pod in doomed))
            plan = pod_policy.refused(plan, [pod for pod, done in zip(doomed, deleted, strict=True) if not done])
            await self._tell(name, plan)
            await objects.not_in_use(name, [holdings.handle(each) for each in held.volumes if each.id in plan.volumes])
            for number in plan.volumes & attachments.keys():
                await objects.delete_attachment(attachments[number])
            for mount in mounts:
                if mount.filesystem in plan.filesystems:
                    await self._release(mount)
        for pod, reason in plan.left:
            await objects.tell(pod, "CurvePodNotMoved", f"Node {name} is lost. The pod stays there: {reason}")
        return True

    async def _fence(self, name: str, plan: pod_policy.Plan, mounts: list[mds.HeldMount]) -> pod_policy.Plan:
        """What of the plan may go on. The MDS judges the silence once more, for what was read here is a moment old:
        raises FailedPrecondition when the node was heard."""

        async def ask(volumes: Sequence[int] = (), mounts: Sequence[int] = ()) -> Mapping[int, bytes]:
            request = mds.FenceNodeRequest(node=name, silent_ms=int(1000 * self._after), volumes=volumes, mounts=mounts)
            reply: mds.FenceNodeReply = await self._cluster.mds.admin.FenceNode(request, timeout=_FENCE_DEADLINE)
            return reply.tokens

        async def end(mount: mds.HeldMount) -> None:
            if mount.id in tokens:  # else it was released meanwhile
                await evict(self._cluster, mount.filesystem, mount.id, tokens[mount.id], _FENCE_DEADLINE)
                self._evicted[mount.id] = self._kubelets.version(name)

        async def fails(work: Awaitable[object], what: str) -> bool:
            try:
                await work
            except CurveError as error:
                log.warning("fencing failed", node=name, what=what, reason=str(error))
                message = f"The node is lost, and the pods of {what} wait until that can be fenced: see `curve status`"
                await self._objects.tell(name, "CurveFencingFailed", message)
                return True
            return False

        tokens, numbers = await ask(mounts=[each.id for each in mounts]), sorted(plan.volumes)
        failed = await asyncio.gather(
            *(fails(ask([number]), f"volume {number}") for number in numbers),
            *(fails(end(each), f"file system {each.filesystem}") for each in mounts),
        )
        return pod_policy.without(
            plan,
            [*compress(numbers, failed)],
            [each.filesystem for each in compress(mounts, failed[len(numbers) :])],
        )

    async def _tell(self, name: str, plan: pod_policy.Plan) -> None:
        why = f"its kubelet has stopped or is not ready, and the storage has not heard it for {self._after:g} s"
        told = [self._objects.tell(name, "CurveNodeFenced", f"Fenced at the storage, for {why}")]
        for pod in plan.moved:
            message = f"Deleted by force, so that it can run elsewhere. Node {name} was fenced, for {why}"
            told.append(self._objects.tell(pod, "CurveNodeFenced", message))
        for pod in plan.renewed:
            message = f"Deleted, so that it is made anew: its mount was fenced with node {name}"
            told.append(self._objects.tell(pod, "CurveMountDead", message))
        await asyncio.gather(*told)
