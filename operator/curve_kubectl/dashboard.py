"""`kubectl curve dashboard`: forward a local port to the dashboard and print a link that signs the user in."""

from __future__ import annotations

import json
import re
import subprocess
from typing import Annotated
from urllib.parse import quote

import typer

from curve_kube.objects.core import Service
from curve_kubectl.client import Kubectl
from curve_operator import names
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
    # The API server's service proxy is no alternative, because it removes the Authorization header.
    forward = ("port-forward", f"service/{names.dashboard_name(cluster)}", f"{port or ''}:{names.DASHBOARD_PORT}")
    with subprocess.Popen(kubectl.command(*forward), stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stdout or ():
                if address := re.match(r"Forwarding from (127\.0\.0\.1:\d+)", line):
                    typer.echo("Open this link. Press Ctrl+C when you are done.", err=True)
                    typer.echo(f"http://{address[1]}/login#token={quote(token, safe='')}")
        except KeyboardInterrupt:
            return
        finally:
            process.terminate()
    raise Unavailable("the connection to the dashboard has ended", todo="Check its pod, and run the command again")


def _find_cluster(kubectl: Kubectl) -> str:
    selector = f"{names.LABEL_NAME}={names.APPLICATION},{names.LABEL_COMPONENT}={names.DASHBOARD}"
    services = kubectl.list(Service, labels=selector)
    if not services:
        raise NotFound(
            f"the namespace {kubectl.namespace} has no dashboard",
            todo="Set the Helm value cluster.spec.dashboard.enabled=true, or read the cluster's status.notes",
        )
    return services[0].metadata.labels[names.LABEL_INSTANCE]


def create_token(kubectl: Kubectl, account: str) -> str:
    namespace, _, name = account.rpartition("/")
    options = (f"--namespace={namespace or kubectl.namespace}", f"--audience={names.DASHBOARD_AUDIENCE}")
    return kubectl.run("create", "token", name, *options, "--duration=8h").strip()


def read_own_token(kubectl: Kubectl) -> str:
    """Return the bearer token of the kubeconfig's user, running their credential plugin if they have one."""
    # The library is slow to import, and only this option needs it.
    from kubernetes.client import Configuration
    from kubernetes.config import load_kube_config_from_dict

    kubeconfig = json.loads(kubectl.run("config", "view", "--minify", "--flatten", "--output=json"))
    loaded = Configuration()
    load_kube_config_from_dict(kubeconfig, client_configuration=loaded, persist_config=False)  # type: ignore[no-untyped-call]
    if not (header := loaded.api_key.get("BearerToken")):
        raise FailedPrecondition("your kubeconfig provides no bearer token", todo="Use --service-account instead")
    return str(header).removeprefix("Bearer ")
