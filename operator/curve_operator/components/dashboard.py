"""Plan the web dashboard's Deployment and Service.

Nothing waits for the dashboard: if it is not ready, that appears only in the notes of the cluster's status. Its
ServiceAccount and permissions come from the chart, so that the operator needs no right to grant permissions.
"""

from curve_kube.objects.core import Secret, Service
from curve_kube.objects.meta import Manifest
from curve_kube.objects.workloads import Deployment
from curve_operator import names
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import ObservedCluster, component_of, creation_failure, pod_failure, ready_replicas
from curve_operator.model.settings import ClusterSettings, DashboardSettings, options_of
from curve_operator.model.spec_reader import SpecReader
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects

REQUESTS = {"requests": {"cpu": "20m", "memory": "128Mi"}}


def parse_spec(reader: SpecReader) -> DashboardSettings | None:
    given = reader.spec.dashboard
    if given is None or not given.enabled:
        return None
    return DashboardSettings(given.actions.enabled, options_of(given, reader.common, {}))


def plan_dashboard(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Plan the dashboard's objects, or their deletion. `plan_secrets` issues its certificate."""
    if settings.dashboard is None:
        name = names.dashboard_name(settings.name)
        secret = settings.tls_secret(names.DASHBOARD)
        for kind, each in ((Deployment, name), (Service, name), (Secret, secret)):
            if observed.get(kind, each) is not None:
                plan.add(Delete(kind, each, "the dashboard is disabled"))
    else:
        plan_objects(plan, [_service(settings), _workload(settings, settings.dashboard)], observed.objects)


def notes(settings: ClusterSettings, observed: ObservedCluster) -> list[str]:
    """Return a status note that says why the dashboard is not ready, or none."""
    live = observed.get(Deployment, names.dashboard_name(settings.name))
    if live is None or ready_replicas(live):
        return []
    causes = [creation_failure(live)]
    causes += [pod_failure(pod) for pod in observed.pods if component_of(pod) == names.DASHBOARD]
    return [f"the dashboard is not ready: {next(filter(None, causes), 'its pod is starting')}"]


def _service(settings: ClusterSettings) -> Manifest:
    service = manifests.service(settings, names.DASHBOARD, {"web": names.DASHBOARD_PORT})
    # Unlike the daemons' Services, this one has an address of its own and leads only to a ready pod.
    del service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]
    return service


def _workload(settings: ClusterSettings, desired: DashboardSettings) -> Manifest:
    arguments = [f"--namespace={settings.namespace}", f"--cluster={settings.name}"]
    # `sources` are the pod's configuration and certificate. Only a dashboard with *actions*, in which users can make
    # changes, gets the administrator's.
    if desired.actions:
        arguments.append("--actions")
        sources = manifests.administrator_sources(settings, settings.client_config)
    else:
        sources = manifests.projected_sources(
            settings, settings.client_config, "client.yaml", names.DASHBOARD, keyring=False
        )
    return manifests.render(
        settings,
        "dashboard.yaml.j2",
        name=names.dashboard_name(settings.name),
        labels=names.labels(settings.name, names.DASHBOARD),
        pods=manifests.with_quick_eviction(desired.pods),
        image=settings.image,
        arguments=[*arguments, f"--log-level={settings.log_level}"],
        port=names.DASHBOARD_PORT,
        resources=desired.pods.resources or REQUESTS,
        sources=sources,
    )
