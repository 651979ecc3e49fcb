"""The MDS component: one StatefulSet without persistent data, because the MDS stores its state in etcd.

This module implements `components.base.Component`, through which the cluster's planner calls it. The MDS has no
directories on the nodes, so `WIPE_OPTION` and `host_paths` are empty.
"""

from collections.abc import Mapping
from typing import Any

from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import CertificateRequest, PlanContext, Progress, report_readiness, server_sans
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.daemon_config import ENCRYPTION_KEYS, ETCD_TLS, KEYRING, TLS, dump, merge
from curve_operator.model.observed import component_of
from curve_operator.model.placement import ClusterLayout, SpreadProgress
from curve_operator.model.settings import ClusterSettings, MdsSettings, options_of
from curve_operator.model.spec_reader import SpecReader
from curve_operator.planning import manifests
from curve_operator.planning.mds_spread import plan_mds_spread
from curve_operator.planning.rollout import plan_rollout
from curve_operator.planning.zone_spread import MOVING
from curve_storage.rpc.caller_identity import ADMINISTRATOR

NAME = "mds"
WIPE_OPTION = ""
REQUESTS = {"requests": {"cpu": "60m", "memory": "80Mi"}}


def parse_spec(reader: SpecReader) -> MdsSettings:
    """Parse and validate `spec.mds` and `spec.encryption`."""
    mds = reader.spec.mds
    encryption = reader.spec.encryption
    if mds.http_port == mds.port:
        reader.problems.append(f"mds.port and mds.httpPort are both {mds.port}: give two ports")
    return MdsSettings(
        count=mds.count,
        port=mds.port,
        http_port=mds.http_port,
        keys_secret=encryption.secret_name if encryption else "",
        pods=options_of(mds, reader.common, reader.config("mds", mds.config)),
    )


def certificates(settings: ClusterSettings) -> list[CertificateRequest]:
    service = f"{settings.mds_service}.{settings.namespace}.svc"
    hosts = [*(settings.mds_host(index) for index in range(settings.mds.count)), service, f"*.{service}"]
    # The MDS gets the administrator role because it forwards requests. It has full access to etcd anyway.
    return [CertificateRequest(NAME, [*server_sans(hosts), ADMINISTRATOR.uri])]


def objects(context: PlanContext) -> list[Manifest]:
    settings = context.settings
    return [
        manifests.service(settings, NAME, {"rpc": settings.mds.port, "http": settings.mds.http_port}),
        manifests.disruption_budget(settings, NAME),
        manifests.config_map(
            settings, settings.mds_service, NAME, {"mds.yaml": configuration(settings, context.etcd_endpoints)}
        ),
    ]


def advance(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    """Plan the next step of the MDS's rollout, and return whether it serves and whether the rollout is done.

    `earlier` has the same for etcd. The MDS is created only once etcd serves (`creation_blocker`), and its healthy pods
    are restarted only once the rollout of etcd is done (`gate`). One ready pod is enough to serve.
    """
    settings = context.settings
    observed = context.observed
    known = {node.name for node in observed.nodes}
    ready = count(context).ready
    done = plan_rollout(
        plan,
        "MDS",
        [
            workload(
                settings,
                tuple(name for name in settings.nodes if name in known),
                _etcd_contents_token(context),
            )
        ],
        observed.objects,
        gate="" if earlier["etcd"].done else "etcd must be updated first",
        scheduler=context.scheduler,
        creation_blocker="" if earlier["etcd"].serves else "etcd to have a quorum before the MDS starts",
        unknown_state=lambda name: observed.unknown_state_reason(
            [pod for pod in observed.pods if component_of(pod) == NAME], context.now
        ),
    )
    if plan_mds_spread(settings, observed, context.now, plan, may_act=done and earlier["etcd"].done):
        plan.spread.append(SpreadProgress(MOVING, "MDS pods that share a node are being moved, one at a time"))
    if not ready and settings.etcd.external and observed.readiness_errors:
        endpoints = ", ".join(settings.etcd.external)
        hint = f"if etcd at {endpoints} is not reachable, start it or correct spec.etcd.endpoints"
    else:
        hint = ""
    report_readiness(plan, observed, "MdsReady", NAME, "MDS", ready, settings.mds.count, ready > 0, hint)
    if observed.cluster_id_mismatch:
        plan.conditions.append(ConditionUpdate("MdsReady", False, "AnotherCluster", observed.cluster_id_mismatch))
    return Progress(ready > 0, done)


def _etcd_contents_token(context: PlanContext) -> str:
    """Return a text that changes when the contents of etcd are replaced. The MDS must then restart to load them."""
    # The token with which the user last confirmed that etcd is recreated empty.
    recreation = context.membership.origin
    # The hash of the annotation with which the user has told the operator to start etcd on an earlier cluster's data.
    adoption = context.membership.told
    return recreation + adoption


def count(context: PlanContext) -> DaemonCount:
    return DaemonCount(ready=context.count_ready([context.settings.mds_service]), desired=context.settings.mds.count)


def host_paths(settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
    return []


def workload(settings: ClusterSettings, nodes: tuple[str, ...], origin: str = "") -> Manifest:
    """Return the MDS's StatefulSet.

    Args:
        nodes: The nodes on which the MDS may run. Empty means any.
        origin: A token that changes when etcd is recreated or adopted, which restarts the MDS.
    """
    options = settings.mds
    labels = names.labels(settings.name, "mds")
    # The hash omits the operator's own etcd members, because a running MDS picks up changes to them.
    config = configuration(settings, list(settings.etcd.external)) + origin
    return manifests.render(
        settings,
        "elected.yaml.j2",
        component=NAME,
        name=settings.mds_service,
        labels=labels,
        pod_annotations={f"{names.GROUP}/config-hash": names.short_hash(config, 16)},
        domain=f"{settings.mds_service}.{settings.namespace}.svc",
        replicas=options.count,
        image=settings.image,
        pods=options.pods,
        account="",
        affinity=manifests.affinity(settings, "mds", options.pods, *nodes),
        resources=options.pods.resources or REQUESTS,
        ports={"rpc": options.port, "http": options.http_port},
        sources=manifests.projected_sources(settings, f"{settings.name}-mds", "mds.yaml", "mds"),
        secrets={"etcd-tls": etcd_secret(settings), "keys": options.keys_secret},
        # Without its keyring, the MDS still serves everything that is not encrypted.
        optional_secrets=("keys",),
    )


def etcd_secret(settings: ClusterSettings) -> str:
    """Return the Secret with the client certificate for etcd, or "" if none is used."""
    if settings.etcd.external:
        return settings.etcd.external_secret
    return settings.tls_secret(names.ETCD_CLIENT)


def etcd_configuration(settings: ClusterSettings, endpoints: list[str]) -> dict[str, Any]:
    etcd: dict[str, Any] = {"endpoints": endpoints}
    if settings.etcd.external:
        etcd["prefix"] = f"/curve/{settings.namespace}/{settings.name}/"
    if etcd_secret(settings):
        etcd["tls"] = ETCD_TLS
    return etcd


def configuration(settings: ClusterSettings, endpoints: list[str]) -> str:
    """Return the MDS's configuration file. `endpoints` are the client URLs of etcd."""
    # All pods share this file. Each overrides `name` and `advertise` from its environment.
    config: dict[str, Any] = {
        "name": settings.mds_service,
        "listen": f"0.0.0.0:{settings.mds.port}",
        "advertise": settings.mds_addresses[0],
        "http": f"0.0.0.0:{settings.mds.http_port}",
        "etcd": etcd_configuration(settings, endpoints),
        "keyring": KEYRING,
        "log_level": settings.log_level,
    }
    if settings.mds.keys_secret:
        config["encryption_keys"] = ENCRYPTION_KEYS
    # Without `require_role`, a certificate that names no role would count as an administrator's.
    config |= {"tls": TLS, "require_role": True}
    return dump(merge(config, settings.mds.pods.config))
