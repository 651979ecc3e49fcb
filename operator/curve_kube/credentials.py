"""Find the Kubernetes API server and the credentials for it, using the official client's loaders."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kubernetes import config
from kubernetes.aio.client import Configuration
from kubernetes.aio.config.incluster_config import InClusterConfigLoader

from curve_storage.errors import ConfigError

_SERVICE_ACCOUNT_DIRECTORY: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")

ConfigurationLoader = Callable[[], Configuration]
"""A function that returns the client configuration. It is called for each new connection, to pick up a rotated CA."""


def from_service_account(server: str, account: Path) -> ConfigurationLoader:
    """Return a loader of the client configuration for the API server at the HTTPS URL `server`.

    It uses the files `ca.crt` and `token` in the directory `account`, which are read only when a connection is opened.
    The client library then rereads the token every minute.
    """
    address = urlsplit(server)
    environ: Any = {"KUBERNETES_SERVICE_HOST": address.hostname, "KUBERNETES_SERVICE_PORT": str(address.port)}

    def load() -> Configuration:
        configuration = Configuration()
        loader: Any = InClusterConfigLoader
        loader(str(account / "token"), str(account / "ca.crt"), environ=environ).load_and_set(configuration)
        return configuration

    return load


def in_cluster() -> ConfigurationLoader:
    """Return a loader of the Kubernetes client configuration that uses the pod's service account.

    Raises:
        ConfigError: The process does not run in a pod.
    """
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        raise ConfigError(
            "cannot use the Kubernetes API because the driver is not running in a pod",
            todo="Remove --certificate-signer and --publish-to-nodes",
        )
    return from_service_account(
        f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}", _SERVICE_ACCOUNT_DIRECTORY
    )


def in_cluster_or_kubeconfig() -> ConfigurationLoader:
    """Return a loader of the Kubernetes client configuration: the pod's service account, or else $KUBECONFIG.

    Raises:
        ConfigError: There are no usable credentials.
    """
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        if not (_SERVICE_ACCOUNT_DIRECTORY / "token").exists():
            raise ConfigError(
                "the pod has no service account token",
                where=str(_SERVICE_ACCOUNT_DIRECTORY),
                todo="Set automountServiceAccountToken to true",
            )
        return in_cluster()
    path = os.environ.get("KUBECONFIG")
    configuration = Configuration()
    try:
        # The synchronous loader sets the same attributes as the asynchronous one, and can report errors at startup.
        config.load_kube_config(path, client_configuration=configuration, persist_config=False)  # type: ignore[no-untyped-call]
    except (config.ConfigException, OSError) as error:
        raise ConfigError(
            f"no Kubernetes credentials: {error}", where="$KUBECONFIG", todo="Run in a pod, or set KUBECONFIG"
        ) from error
    return lambda: configuration
