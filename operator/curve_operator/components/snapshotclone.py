"""The snapshotclone component: one StatefulSet without persistent data, whose active pod directs the others.

The service makes backups and full copies of volumes. The module implements `base.Component`.

The pods elect the active one through etcd, and call the MDS with an administrator's certificate. They start once the
MDS serves, and are restarted with new settings only after the other daemons have been.

In the settings, `location` is the backup target, or empty without one. The REST interface is served only with a
`users_secret`.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.api.backup import BACKUP_NEEDS_KEYRING, MetadataBackups
from curve_operator.api.cluster_spec import SnapShotClone
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components import mds
from curve_operator.components.base import CertificateRequest, PlanContext, Progress, report_readiness, server_sans
from curve_operator.model.actions import ConditionUpdate, Delete, Plan
from curve_operator.model.daemon_config import ENCRYPTION_KEYS, TLS, dump, merge
from curve_operator.model.observed import component_of, is_restarting
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings, SnapshotCloneSettings, options_of
from curve_operator.model.spec_reader import SpecReader
from curve_operator.planning import manifests
from curve_operator.planning.rollout import has_same_template, plan_rollout
from curve_storage.rpc.caller_identity import ADMINISTRATOR

NAME = "snapshotclone"
CONDITION = "SnapShotCloneReady"
WIPE_OPTION = ""
"""Empty, because the service has no directory on a node to erase."""
RPC_PORT = 5556
REQUESTS = {"requests": {"cpu": "50m", "memory": "384Mi"}}
_REQUESTS_WITHOUT_BACKUPS = {"requests": {"cpu": "20m", "memory": "64Mi"}}
_FILE = f"{NAME}.yaml"
_CONFIG_HASH = f"{names.GROUP}/config-hash"


def parse_spec(reader: SpecReader) -> SnapshotCloneSettings:
    """Parse `spec.snapShotClone`, `spec.backup` and `spec.encryption`."""
    section = reader.spec.snap_shot_clone or SnapShotClone()
    backup = reader.spec.backup
    encryption = reader.spec.encryption
    s3 = backup.s3 if backup else None
    if section.port == section.http_port:
        reader.problems.append(f"snapShotClone.port and snapShotClone.httpPort are both {section.port}: give two ports")
    if backup and not encryption:
        reader.problems.append(BACKUP_NEEDS_KEYRING)
    options = {"endpoint": s3.endpoint, "region": s3.region, **s3.connection_options()} if s3 else {}
    return SnapshotCloneSettings(
        count=section.count,
        # Take the first port from RPC_PORT on that the spec does not use for something else.
        rpc_port=min(set(range(RPC_PORT, RPC_PORT + 3)) - {section.port, section.http_port}),
        rest_port=section.port,
        http_port=section.http_port,
        location=f"s3://{s3.bucket}/{(s3.path or '').strip('/')}" if s3 else "",
        store_options={key: value for key, value in options.items() if value},
        credentials_secret=s3.secret_ref.name if s3 and s3.secret_ref else "",
        metadata=backup.metadata if backup else MetadataBackups(),
        keys_secret=encryption.secret_name if encryption else "",
        users_secret=section.rest_users_secret or "",
        account=section.service_account_name or "default",
        bytes_per_second=section.bytes_per_second or "",
        pods=options_of(section, reader.common, reader.config("snapShotClone", section.config)),
    )


def _name(settings: ClusterSettings) -> str:
    return f"{settings.name}-{NAME}"


def certificates(settings: ClusterSettings) -> list[CertificateRequest]:
    service = f"{_name(settings)}.{settings.namespace}.svc"
    return [CertificateRequest(NAME, [*server_sans([service, f"*.{service}"]), ADMINISTRATOR.uri])]


def objects(context: PlanContext) -> list[Manifest]:
    settings = context.settings
    desired = context.settings.snapshotclone
    config = _configuration(settings, desired, context.etcd_endpoints)
    return [
        manifests.service(settings, NAME, _ports(desired)),
        manifests.config_map(settings, _name(settings), NAME, {_FILE: config}),
    ]


def advance(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    """Plan the next step of the StatefulSet's rollout, and set the condition.

    `earlier` has the progress of the components that come before this one. The result says whether a pod is ready
    (`serves`), and whether all are ready with the desired settings (`done`).

    Users wait for the condition after adding a bucket, so pods with the previous settings must not make it True. During
    a rollout it is therefore Unknown while any pod is ready: with the reason Updating if all are, and otherwise with
    the reason why the others are not.
    """
    observed = context.observed
    desired = context.settings.snapshotclone
    # `gate` is the reason why no pod may be restarted now, or "".
    gate = "the other daemons must be updated first" if plan.updating or not earlier[mds.NAME].done else ""
    workload = _workload(context, desired)
    done = plan_rollout(
        plan,
        "snapshotclone service",
        [workload],
        observed.objects,
        gate=gate,
        scheduler=context.scheduler,
        # A pod that is down is normally updated at once. This makes it wait for the other daemons as well.
        unknown_state=lambda _: gate,
        creation_blocker="" if earlier[mds.NAME].serves else "the MDS to serve before the snapshotclone service starts",
        pods=lambda name: [pod for pod in observed.pods if component_of(pod) == NAME],
    )
    _plan_replacement(context, plan)
    ready = count(context).ready
    # All pods are ready, but the rollout is unfinished.
    if ready >= desired.count and not done:
        message = "the pods have the previous settings"
        plan.conditions.append(ConditionUpdate(CONDITION, ok=None, reason="Updating", message=message))
        return Progress(serves=True, done=False)
    secrets = " and ".join(filter(None, (desired.credentials_secret, desired.keys_secret, desired.users_secret)))
    hint = f"if the pods do not start, check that Secret {secrets} exists" if secrets and not ready else ""
    report_readiness(plan, observed, CONDITION, NAME, "snapshotclone pods", ready, desired.count, ready > 0, hint)
    live = context.workload(_name(context.settings))
    # Some pods are ready, but they may be those with the previous settings, so the condition becomes Unknown.
    if ready and live and (not has_same_template(live, workload) or is_restarting(live)):
        # The last condition is the one that `report_readiness` has just added.
        plan.conditions[-1] = replace(plan.conditions[-1], ok=None)
    return Progress(ready > 0, done)


def count(context: PlanContext) -> DaemonCount:
    settings = context.settings
    return DaemonCount(ready=context.count_ready([_name(settings)]), desired=settings.snapshotclone.count)


def host_paths(settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
    return []


def is_reconfiguring(context: PlanContext) -> bool:
    """Return whether a pod may still run with a previous configuration, and so with another backup target."""
    if (live := context.observed.get(StatefulSet, _name(context.settings))) is None:
        return False
    annotations = live.spec.template.metadata.annotations
    return annotations.get(_CONFIG_HASH) != _hash_configuration(context) or is_restarting(live)


def _hash_configuration(context: PlanContext) -> str:
    settings = context.settings
    # The pods restart whenever this hash changes. It leaves out the endpoints of the operator's own etcd and includes
    # its `origin`, so that a recreated etcd restarts the pods, but a change of its members does not.
    config = _configuration(settings, settings.snapshotclone, list(settings.etcd.external)) + context.membership.origin
    return names.short_hash(config, 16)


def _plan_replacement(context: PlanContext, plan: Plan) -> None:
    """Remove the evicted pods of failed nodes, so that the StatefulSet replaces them instead of waiting.

    That is safe even if such a pod still runs, because only the winner of the election is active. A pod that is still
    in the election (`service_members`, None if unknown) stays, as when only its kubelet has failed. Its replacement
    would take over its address but could not become active, so no request would be served.
    """
    members = context.observed.service_members
    for pod in context.observed.stranded_pods(NAME):
        if members is not None and pod.name not in members:
            why = f"{pod.name} cannot terminate, because node {pod.spec.node_name} is not ready"
            plan.add(Delete(Pod, pod.name, why, pod.metadata.resource_version, force=True))


def _ports(desired: SnapshotCloneSettings) -> dict[str, int]:
    rest = {"rest": desired.rest_port} if desired.users_secret else {}
    return {"rpc": desired.rpc_port, "http": desired.http_port, **rest}


def _workload(context: PlanContext, desired: SnapshotCloneSettings) -> Manifest:
    settings = context.settings
    name = _name(context.settings)
    labels = names.labels(settings.name, NAME)
    return manifests.render(
        settings,
        "elected.yaml.j2",
        component=NAME,
        name=name,
        labels=labels,
        pod_annotations={_CONFIG_HASH: _hash_configuration(context)},
        domain=f"{name}.{settings.namespace}.svc",
        replicas=desired.count,
        image=settings.image,
        pods=manifests.with_quick_eviction(desired.pods),
        account=desired.account,
        affinity=manifests.affinity(settings, NAME, desired.pods),
        resources=desired.pods.resources or (REQUESTS if desired.location else _REQUESTS_WITHOUT_BACKUPS),
        ports=_ports(desired),
        sources=manifests.projected_sources(settings, name, _FILE, NAME, keyring=False),
        secrets={
            "etcd-tls": mds.etcd_secret(settings),
            "s3": desired.credentials_secret,
            "keys": desired.keys_secret,
            "users": desired.users_secret,
        },
        optional_secrets=(),
    )


def _configuration(settings: ClusterSettings, desired: SnapshotCloneSettings, endpoints: list[str]) -> str:
    config: dict[str, Any] = {
        "listen": f"0.0.0.0:{desired.rpc_port}",
        "http": f"0.0.0.0:{desired.http_port}",
        "mds": settings.mds_addresses,
        # The MDS finds the service under its own key prefix, which `mds.config` may override.
        "etcd": merge({"etcd": mds.etcd_configuration(settings, endpoints)}, settings.mds.pods.config)["etcd"],
        "log_level": settings.log_level,
        "tls": TLS,
    }
    if desired.location:
        config["store"] = {"location": desired.location, "options": desired.store_options}
        config["metadata"] = {"interval": desired.metadata.interval_seconds, "keep": desired.metadata.keep}
        if desired.credentials_secret:
            config["store"]["credentials"] = "/etc/curve-s3"
    if desired.keys_secret:
        config["encryption_keys"] = ENCRYPTION_KEYS
    if desired.users_secret:
        config["rest"] = {"listen": f"0.0.0.0:{desired.rest_port}", "users": "/etc/curve-users"}
    if desired.bytes_per_second:
        config["bytes_per_second"] = desired.bytes_per_second
    return dump(merge(config, desired.pods.config))
