"""What chunkservers and metaservers share: a StatefulSet for each disk, and safe rolling restarts.

A slot is one disk with the daemon that should run on it. A copyset is a Raft group whose replicas are on disks in
different failure domains, so only one domain is restarted at a time, and only while all copysets are healthy.

A failure domain is the disks of one node in one zone. A daemon reports a zone and a *server* name to the MDS. The
server is normally its node, but a cluster with too few nodes divides each node's disks among simulated zones and
servers. A daemon on a PVC has no fixed node, and is a server of its own.

A *local pool* keeps a single replica on one node. Its disks share no copyset with others, so their state never holds up
a restart. A slot's `target_zone` is the real zone to which it is moving from a simulated one.

A node is *compromised* if the spec, a label or a taint says that an intruder controls it. A rollout's *gate* is the
reason why no healthy daemon may restart now, or "".
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

from curve_kube.objects.core import Secret
from curve_kube.objects.meta import Manifest
from curve_kube.quantities import format_cores, parse_quantity
from curve_operator import names
from curve_operator.components.base import CertificateRequest, PlanContext, Progress, report_readiness, server_sans
from curve_operator.model import daemon_config
from curve_operator.model.actions import Plan
from curve_operator.model.daemon_config import DATA_PATH, KEYRING, TLS
from curve_operator.model.daemon_ids import match_daemon_ids
from curve_operator.model.observed import MdsView, ObservedCluster, component_of, is_local, ready_since
from curve_operator.model.placement import ZONE_LABEL, ExistingDaemon, Slot
from curve_operator.model.settings import ClusterSettings, DiskRequest, PodOptions
from curve_operator.planning import manifests
from curve_operator.planning.rollout import has_same_template, plan_objects, plan_rollout
from curve_storage.model.disk_processes import data_ports
from curve_storage.model.pool_names import is_local_pool, split_pool_name
from curve_storage.startup.config import SOCKET_DIRECTORY
from curve_storage.units import format_quantity

CATCH_UP_DELAY = timedelta(seconds=15)
"""How long a rolling restart waits after a daemon has become ready before it restarts the next one.

In that time the MDS notices any copysets that the restart has left unhealthy.
"""
_ON_CLAIM = {names.LABEL_ON_CLAIM: "true"}


@dataclass(frozen=True)
class ReplicaServers:
    """The chunkservers or the metaservers of a cluster.

    Attributes:
        condition: The type of the condition that reports their readiness.
        resources: The default resource requests of each process.
        processes: The number of processes for each disk that is not in a local pool.
    """

    settings: ClusterSettings
    component: str
    condition: str
    port: int
    http_port: int
    pods: PodOptions
    resources: dict[str, Any]
    wipe_devices: bool = False
    processes: int = 1

    def certificate(self) -> CertificateRequest:
        return CertificateRequest(
            self.component, server_sans([f"*.{self.settings.name}-{self.component}.{self.settings.namespace}.svc"])
        )

    def objects(self, context: PlanContext, slots: Sequence[Slot]) -> list[Manifest]:
        settings = self.settings
        cluster_id = context.observed.cluster_id
        service = manifests.service(settings, self.component, {"data": self.port, "http": self.http_port})
        # `wipeDevices` must not erase a disk that has been in service, which its having an ID in the MDS shows.
        served = (
            {name for name, each in match_daemon_ids(context.observed).items() if each.id} if self.wipe_devices else ()
        )
        return [service, *(self.config_map(slot, cluster_id, served=slot.name in served) for slot in slots)]

    def config_map(self, slot: Slot, cluster_id: str, *, served: bool) -> Manifest:
        files = {
            f"{self.component}.yaml": self.configuration(slot),
            manifests.OWNER_FILE: daemon_config.owner_json(self.settings, cluster_id, served=served),
        }
        return manifests.config_map(self.settings, slot.name, self.component, files)

    def configuration(self, slot: Slot) -> str:
        config: dict[str, Any] = {
            "name": slot.name,
            # The daemon's data is in a subdirectory, next to the ownership file that `curve-operator disk prepare`
            # writes.
            "data": f"{DATA_PATH}/store",
            "listen": f"0.0.0.0:{self.port}",
            # The pod overrides this with its own address, through its environment.
            "advertise": f"127.0.0.1:{self.port}",
            "http": f"0.0.0.0:{self.http_port}",
            "mds": self.settings.mds_addresses,
            "server": slot.reported_domain.server,
            "zone": slot.reported_domain.zone,
            "pool": slot.disk.pool,
            "keyring": KEYRING,
            "log_level": self.settings.log_level,
        }
        if slot.disk.size:
            config["chunk_files"] = {"size": slot.disk.size}
        elif slot.disk.percent:
            config["chunk_files"] = {"size": f"{min(slot.disk.percent, daemon_config.MAX_POOL_PERCENT)}%"}
        if (processes := self._processes_of(slot)) > 1:
            config["processes"] = processes
        config["tls"] = TLS
        return daemon_config.dump(daemon_config.merge(config, self.pods.config))

    def workload(self, slot: Slot) -> Manifest:
        """Return the StatefulSet of one disk. Its init container checks, formats and marks the disk."""
        settings = self.settings
        role = self.component
        labels = names.labels(settings.name, role)
        pool_labels = {**labels, names.LABEL_POOL: split_pool_name(slot.disk.pool)[0]}
        if slot.is_local:
            pool_labels[names.LABEL_LOCAL] = "true"
        device = slot.disk.device
        serve = [f"curve-{role}", "--config", f"/etc/curve/{role}.yaml"]
        prepare = ["curve-operator", "disk", "prepare", "--cluster", settings.uid, "--mount", DATA_PATH]
        mounts: list[dict[str, Any]] = [
            {"name": "config", "mountPath": "/etc/curve", "readOnly": True},
            {"name": "data", "mountPath": DATA_PATH},
            {"name": "tmp", "mountPath": "/tmp"},
        ]
        if device:
            prepare += ["--device", slot.disk.path, *(["--wipe"] if self.wipe_devices else [])]
            serve = ["curve-operator", "disk", "serve", "--device", slot.disk.path, "--mount", DATA_PATH, "--", *serve]
            mounts.append({"name": "dev", "mountPath": "/dev"})
        # A daemon on a PVC must be able to run where host directories are forbidden. Its clients use TCP.
        if not slot.disk.claim:
            mounts.append({"name": "sockets", "mountPath": str(SOCKET_DIRECTORY)})
        # Mounting a device requires a privileged container. A directory requires only root's file access.
        security = manifests.DATA_SECURITY_CONTEXT if slot.disk.claim else manifests.HOST_PATH_SECURITY_CONTEXT
        owner = {"name": slot.name, "items": [{"key": manifests.OWNER_FILE, "path": manifests.OWNER_FILE}]}
        pods, affinity = self._scheduling(slot)
        return manifests.render(
            settings,
            "replicas.yaml.j2",
            name=slot.name,
            role=role,
            labels=pool_labels,
            pod_labels={**pool_labels, names.LABEL_DAEMON: slot.name, **(_ON_CLAIM if slot.disk.claim else {})},
            pod_annotations={f"{names.GROUP}/config-hash": names.short_hash(self.configuration(slot), 16)},
            selector={**labels, names.LABEL_DAEMON: slot.name},
            annotations={
                names.ANNOTATION_NODE: slot.node,
                names.ANNOTATION_PATH: slot.disk.path,
                names.ANNOTATION_ZONE: slot.zone,
                names.ANNOTATION_SERVER: slot.server,
                **({names.ANNOTATION_TARGET_ZONE: slot.target_zone} if slot.target_zone else {}),
            },
            service=f"{settings.name}-{role}",
            image=settings.image,
            pods=pods,
            affinity=affinity,
            prepare=prepare,
            command=serve,
            security=manifests.DEVICE_SECURITY_CONTEXT if device else security,
            mounts=mounts,
            resources=self.pods.resources or self._default_resources(slot),
            port=self.port,
            further_ports=data_ports(self.port, self.http_port, self._processes_of(slot))[1:],
            http_port=self.http_port,
            device=device,
            path=slot.disk.path,
            claim=slot.disk.claim,
            sockets=names.socket_directory(settings.namespace, settings.name),
            keep=names.ARGOCD_ANNOTATIONS,
            sources=[*manifests.projected_sources(settings, slot.name, f"{role}.yaml", role), {"configMap": owner}],
        )

    def _processes_of(self, slot: Slot) -> int:
        return 1 if slot.is_local else self.processes

    def _default_resources(self, slot: Slot) -> dict[str, Any]:
        """Return the default resource requests of all processes in a daemon's pod together."""
        count = self._processes_of(slot)
        cores = parse_quantity(self.resources["requests"]["cpu"]) * count
        memory = int(parse_quantity(self.resources["requests"]["memory"])) * count
        return {"requests": {"cpu": format_cores(cores), "memory": format_quantity(memory)}}

    def _scheduling(self, slot: Slot) -> tuple[PodOptions, dict[str, Any]]:
        """Return the pod options and the affinity that keep a daemon's pod in its failure domain."""
        affinity = manifests.affinity(self.settings, self.component, self.pods, slot.node)
        # A daemon with a disk on a node is pinned to that node, which is all that its failure domain needs.
        if not slot.disk.claim:
            return self.pods, affinity
        # The spec has given this daemon on a PVC a zone. Without one, `slot.zone` is the daemon's own name.
        if slot.zone != slot.name:
            return replace(self.pods, node_selector={**self.pods.node_selector, ZONE_LABEL: slot.zone}), affinity
        # The daemon is its own zone, so any other one in its pool may hold a replica of the same data.
        labels = {**names.labels(self.settings.name, self.component), **_ON_CLAIM, names.LABEL_POOL: slot.disk.pool}
        others = {"labelSelector": {"matchLabels": labels}}
        affinity["podAntiAffinity"] = {
            "requiredDuringSchedulingIgnoredDuringExecution": [{**others, "topologyKey": "kubernetes.io/hostname"}],
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "podAffinityTerm": {**others, "topologyKey": ZONE_LABEL}}
            ],
        }
        return self.pods, affinity

    def plan_rollout(
        self, context: PlanContext, plan: Plan, slots: Sequence[Slot], removed: Sequence[ExistingDaemon], blocker: str
    ) -> Progress:
        """Plan the daemons' StatefulSets and set their readiness condition.

        Args:
            removed: Daemons that are no longer in the spec and keep running until they are drained.
            blocker: A message about the components that must be updated first, or "".
        """
        observed = context.observed
        leaving = [self.removed_workload(context, plan, item) for item in removed]
        ready = context.count_ready([slot.name for slot in slots])
        # `plan_rollout` restarts an unready daemon without waiting for the gate, since the new settings may be the fix.
        # But an unready daemon that still sends heartbeats may have working replicas, and restarting such daemons in
        # several failure domains at once could stop two replicas of a copyset. If several domains have unready daemons,
        # these are therefore passed as `serving`, which restarts them one domain at a time.
        domains = {slot.name: (slot.node, slot.zone) for slot in slots}
        domains |= {item.name: (item.node, item.zone) for item in removed}
        unready_domains = {domain for name, domain in domains.items() if not context.count_ready([name])}
        serving = {name for name in domains if (view := observed.view_of(name)) and view.serving}
        workloads = [*(self.workload(_with_live_claim(context, slot)) for slot in slots), *leaving]
        # A daemon on a compromised node never runs again. It is left as it is, so that no rollout waits for it.
        compromised = observed.compromised_nodes(self.settings.credentials)
        done = plan_rollout(
            plan,
            f"{self.component}(s)",
            [each for each in workloads if each["metadata"]["annotations"][names.ANNOTATION_NODE] not in compromised],
            observed.objects,
            gate=blocker or self._restart_blocker(observed, context.now),
            scheduler=context.scheduler,
            pods=observed.pods_of,
            unknown_state=lambda name: observed.unknown_state_reason(observed.pods_of(name), context.now),
            serving=serving if len(unready_domains) > 1 else (),
        )
        good = ready == len(slots) > 0
        report_readiness(plan, observed, self.condition, self.component, f"{self.component}s", ready, len(slots), good)
        return Progress(good, done)

    def removed_workload(self, context: PlanContext, plan: Plan, item: ExistingDaemon) -> Manifest:
        """Return the StatefulSet of a daemon that was removed from the spec, and plan its ConfigMap.

        The disk settings are taken from the live objects.
        """
        live = context.workload(item.name)
        assert live is not None
        files = context.observed.configuration(item.name, self.component).get("chunk_files")
        size = files.get("size", "") if isinstance(files, dict) else ""
        is_device = any(volume.name == "dev" for volume in live.spec.template.spec.volumes)
        disk = DiskRequest(item.path, device=is_device, size=size, pool=item.pool)
        slot = Slot(item.name, item.node, disk, item.zone, item.server or item.node, item.target_zone)
        slot = _with_live_claim(context, slot)
        # `served` forbids wiping the disk, which must never happen to one that is being drained. As in `objects`, it is
        # set only if `wipeDevices` is.
        plan_objects(
            plan,
            [self.config_map(slot, context.observed.cluster_id, served=self.wipe_devices)],
            context.observed.objects,
        )
        # If the present settings yield the live template, use them, so that the removal alone restarts nothing.
        same = self.workload(slot)
        if has_same_template(live, same):
            return same
        # The pod must be able to restart on the node with its data, whatever the spec selects now, and its device must
        # not be wiped.
        pod_spec = context.observed.objects.manifest_of(live)["spec"]["template"]["spec"]
        pods = replace(self.pods, node_selector={}, node_affinity={}, tolerations=pod_spec.get("tolerations") or [])
        return replace(self, pods=pods, wipe_devices=False).workload(slot)

    def _restart_blocker(self, observed: ObservedCluster, now: datetime) -> str:
        """Return why a healthy daemon must not be restarted now, or "" if one may be."""
        mds = observed.mds
        if not mds.known:
            return f"the MDS is unreachable ({mds.error})"
        if self._is_leaving_compromised_node(observed):
            # The intruder's access ends only after these restarts, so they cannot wait until the node's replicas are
            # rebuilt. A copyset that lacks such a replica pauses during the restart of another.
            pools = (pool.name for pool in mds.pools if not is_local_pool(pool.name))
            if degraded := [pool for pool in pools if not mds.is_otherwise_healthy(pool)]:
                return f"pool {degraded[0]} has unhealthy copysets that the compromised nodes do not explain"
        elif problem := _find_health_problem(mds):
            return problem
        for pod in observed.pods:
            since = None if is_local(pod) else ready_since(pod)
            if since is not None and now - since < CATCH_UP_DELAY and component_of(pod) == self.component:
                return f"{pod.name} has just become ready, and its copysets must catch up first"
        return ""

    def _is_leaving_compromised_node(self, observed: ObservedCluster) -> bool:
        """Return whether the daemons must restart to lock out an intruder, whose node still has replicas.

        The intruder may be watching the Secrets, so they get new names, and each daemon restarts to mount those.
        """
        secrets_with_old_names = self.settings.superseded_secrets(observed.objects.of_kind(Secret))
        if not secrets_with_old_names:
            return False
        compromised = observed.compromised_nodes(self.settings.credentials)
        daemons = (*observed.existing("chunkserver"), *observed.existing("metaserver"))
        return any(daemon.node in compromised for daemon in daemons)


def _find_health_problem(mds: MdsView) -> str:
    """Return why the replicated pools cannot spare a daemon, or ""."""
    if unhealthy := mds.unhealthy_replicated_copysets:
        return f"{unhealthy} of {mds.copysets} copysets are not healthy"
    offline = [item for item in mds.chunkservers if not item.online and not is_local_pool(item.pool)]
    if offline:
        return f"{'metaserver' if offline[0].meta else 'chunkserver'} {offline[0].id} is offline"
    return ""


def _with_live_claim(context: PlanContext, slot: Slot) -> Slot:
    """Return the slot with the volume claim template of its StatefulSet, which Kubernetes does not allow to change."""
    live = context.workload(slot.name)
    if live is None or not live.spec.volume_claim_templates:
        return slot
    # The template is written back, so it is taken from the manifest, which has all its fields.
    template = context.observed.objects.manifest_of(live)["spec"]["volumeClaimTemplates"][0]
    return replace(slot, disk=replace(slot.disk, claim=dict(template["spec"])))
