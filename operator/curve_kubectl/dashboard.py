"""`kubectl curve dashboard`: forward a local port to the dashboard and print a link that signs the user in."""

import json
import re
from typing import Annotated
from urllib.parse import quote

import typer

from curve_kube import selectors
from curve_kube.objects.core import Service
from curve_kubectl import processes
from curve_kubectl.client import Kubectl
from curve_operator import names, own_pods
from curve_storage.cli.terminal import say
from curve_storage.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable


def open_dashboard(
    context: typer.Context,
    port: Annotated[int, typer.Option(min=0, max=65535, help="The local port. 0 chooses a free one.")] = 0,
    own_token: Annotated[bool, typer.Option("--own-token", help="Sign in with the token of your kubeconfig.")] = False,
    service_account: Annotated[str, typer.Option(metavar="NAMESPACE/NAME", help="Sign in as this account.")] = "",
) -> None:
    """Forward a local port to the web dashboard, and print a link that signs you in, by default as a viewer."""
    kubectl: Kubectl = context.obj
    if own_token and service_account:
        raise InvalidArgument("--own-token and --service-account exclude each other", todo="Choose one")
    cluster = _find_cluster(kubectl)
    account = service_account or names.dashboard_viewer(cluster)
    token = read_own_token(kubectl) if own_token else create_token(kubectl, account)
    # Forward to a pod. The API server's service proxy would remove the Authorization header, which carries the token.
    pod = choose_pod(kubectl, cluster)
    remote = names.DASHBOARD_PORT
    try:
        with processes.forward_port(kubectl.options, kubectl.namespace, pod, local=port, remote=remote) as output:
            for line in output:
                if address := re.match(rb"Forwarding from (127\.0\.0\.1:\d+)", line):
                    say("Open this link. Press Ctrl+C when you are done.", err=True)
                    say(f"http://{address[1].decode()}/login#token={quote(token, safe='')}")
    except KeyboardInterrupt:
        return
    raise Unavailable("the connection to the dashboard has ended", todo="Check its pod, and run the command again")


def _find_cluster(kubectl: Kubectl) -> str:
    selector = selectors.match_labels({names.LABEL_NAME: names.APPLICATION, names.LABEL_COMPONENT: names.DASHBOARD})
    services = kubectl.list(Service, labels=selector)
    if not services:
        raise NotFound(
            f"the namespace {kubectl.namespace} has no dashboard",
            todo="Set the Helm value cluster.spec.dashboard.enabled=true, or read the cluster's status.notes",
        )
    return services[0].metadata.labels[names.LABEL_INSTANCE]


def choose_pod(kubectl: Kubectl, cluster: str) -> str:
    """Return the name of a running pod of the dashboard. Raises Unavailable if there is none.

    Given the Service, kubectl would choose a pod by its labels alone. Any kubelet can publish a static pod with those
    labels, so a compromised node could receive the user's token. `own_pods` leaves static pods out.
    """
    namespace = kubectl.namespace
    labels = selectors.match_labels(names.labels(cluster, names.DASHBOARD))
    pods = kubectl.call(lambda kube: own_pods.list_own(kube, namespace, labels))
    running = [pod for pod in pods if pod.status.phase == "Running"]
    if not running:
        raise Unavailable(f"the namespace {namespace} has no running dashboard", todo="Read the cluster's status.notes")
    return max(running, key=lambda pod: (pod.is_ready, not pod.is_deleting)).name


def create_token(kubectl: Kubectl, account: str) -> str:
    namespace, _, name = account.rpartition("/")
    namespace = namespace or kubectl.namespace
    return processes.create_token(kubectl.options, namespace, name, audience=names.DASHBOARD_AUDIENCE, hours=8)


def read_own_token(kubectl: Kubectl) -> str:
    """Return the bearer token of the kubeconfig's user, running their credential plugin if they have one."""
    # The library is slow to import, and only this option needs it.
    from kubernetes.client import Configuration
    from kubernetes.config import load_kube_config_from_dict

    kubeconfig = json.loads(processes.read_kubeconfig(kubectl.options))
    loaded = Configuration()
    load_kube_config_from_dict(kubeconfig, client_configuration=loaded, persist_config=False)  # type: ignore[no-untyped-call]
    if not (header := loaded.api_key.get("BearerToken")):
        raise FailedPrecondition("your kubeconfig provides no bearer token", todo="Use --service-account instead")
    return str(header).removeprefix("Bearer ")
