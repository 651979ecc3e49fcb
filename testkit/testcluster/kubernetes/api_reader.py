"""Answer simple `kubectl get` commands with one HTTPS request.

Tests poll the cluster several times a second. Starting kubectl each time would take much of a small machine's CPU from
the pods that they wait for.
"""

import json
import ssl
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from testkit.testcluster.command import CommandFailed

ADMIN = "admin"
"""The file name, without its suffix, of the administrator's certificate and key."""
TIMEOUT = 60.0
_COLLECTIONS = {
    "csinode": "/apis/storage.k8s.io/v1/csinodes",
    "curvecluster": "/apis/operator.curve.io/v1{scope}/curveclusters",
    "curvefilesystem": "/apis/operator.curve.io/v1{scope}/curvefilesystems",
    "daemonset": "/apis/apps/v1{scope}/daemonsets",
    "deployment": "/apis/apps/v1{scope}/deployments",
    "node": "/api/v1/nodes",
    "pod": "/api/v1{scope}/pods",
    "pv": "/api/v1/persistentvolumes",
    "pvc": "/api/v1{scope}/persistentvolumeclaims",
}


def path_for(arguments: Sequence[str]) -> str | None:
    """Return the URL path for the arguments of `kubectl get`, or None if they need kubectl itself."""
    kind, *names = arguments
    scope = "/namespaces/default"
    if names == ["--all-namespaces"]:
        names = []
        scope = ""
    elif names[-2:-1] == ["-n"]:
        names, scope = names[:-2], f"/namespaces/{names[-1]}"
    collection = _COLLECTIONS.get(kind.removesuffix("s"))
    if collection is None or len(names) > 1 or any(name.startswith("-") for name in names):
        return None
    return "/".join([collection.format(scope=scope), *names])


def read(port: int, credentials: Path, path: str) -> Any:
    """Return the object or list at `path` of the API server on a loopback port, or raise CommandFailed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(credentials / "ca.crt")
    context.load_cert_chain(credentials / f"{ADMIN}.crt", credentials / f"{ADMIN}.key")
    try:
        with closing(HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT, context=context)) as connection:
            connection.request("GET", path)
            reply = connection.getresponse()
            text = reply.read().decode()
    except (OSError, HTTPException) as error:
        raise CommandFailed(f"cannot reach the API server: {error}", returncode=1, output="", where=path) from error
    if reply.status != HTTPStatus.OK:
        raise CommandFailed(f"the API server replied: {reply.reason}", returncode=1, output=text, where=path)
    return json.loads(text)
