"""Connect the operator, its dashboard and its Helm hooks to the Kubernetes API."""

from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_operator import names
from curve_operator.metrics import API_REQUESTS

SLOW_TIMEOUT = 20.0
"""Seconds to wait for the response to a list or a change.

A busy API server queues large lists, and waits 10 s for an admission webhook that is down.
"""


def connect(*, count_requests: bool = True) -> KubeClient:
    """Return a client with the pod's service account, or else with the user's kubeconfig. Use it with `async with`.

    Raises:
        ConfigError: There are no usable credentials.
    """
    connection = DirectConnection(credentials.in_cluster_or_kubeconfig(), user_agent=names.FIELD_MANAGER)
    return KubeClient(connection, slow_timeout=SLOW_TIMEOUT, on_request=API_REQUESTS.inc if count_requests else None)
