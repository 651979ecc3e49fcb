"""Where the API server is, and who the driver is to it."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from curve_storage.errors import ConfigError

_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


@dataclass(frozen=True)
class Access:
    """server: a URL. trust, headers: asked for at each call, for they are renewed; they raise OSError, ValueError."""

    server: str
    trust: Callable[[], ssl.SSLContext]
    headers: Callable[[], dict[str, str]]


def of_account(server: str, account: Path) -> Access:
    """account: a folder with `ca.crt` and `token`."""

    @lru_cache(maxsize=1)  # a connection is used again only with the context that made it
    def trust(_authorities: bytes) -> ssl.SSLContext:
        return _trust(account / "ca.crt")

    return Access(
        server,
        lambda: trust((account / "ca.crt").read_bytes()),
        lambda: {"Authorization": f"Bearer {(account / 'token').read_text().strip()}"},
    )


def in_pod() -> Access:
    """With the pod's service account. Raises ConfigError."""
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST"), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        raise ConfigError("this is no pod of Kubernetes", todo="Leave out --certificate-signer and --publish-to-nodes")
    return of_account(f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}", _ACCOUNT)


def anywhere() -> Access:
    """With the pod's service account, else by $KUBECONFIG. Raises ConfigError."""
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        if not (_ACCOUNT / "token").exists():
            raise ConfigError("this pod has no token", where=str(_ACCOUNT), todo="Mount that of its service account")
        return in_pod()
    from kubernetes import client, config

    settings: Any = client.Configuration()
    try:
        config.load_kube_config(os.environ.get("KUBECONFIG"), client_configuration=settings)  # type: ignore[no-untyped-call]
        trust = _trust(settings.ssl_ca_cert)
        if settings.cert_file:
            trust.load_cert_chain(settings.cert_file, settings.key_file)
    except (config.ConfigException, OSError) as error:
        raise ConfigError(str(error), where="--recover", todo="Run in a pod, or set KUBECONFIG") from error
    if not settings.verify_ssl:
        trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE

    def headers() -> dict[str, str]:
        return {each["key"]: each["value"] for each in settings.auth_settings().values() if each["value"]}

    return Access(settings.host, lambda: trust, headers)


def _trust(authorities: Path | str | None) -> ssl.SSLContext:
    trust = ssl.create_default_context(cafile=authorities)
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the CAs of older clusters lack key identifiers
    return trust
