"""Decide which pods are Curve's own. Labels alone do not tell, because whoever creates a pod chooses them.

Only administrators can create pods in Curve's namespace, with one exception: every kubelet can publish a static pod
there. The chart's admission policy refuses those, but old API servers lack it, and it spares existing pods.

The spec of an own pod is the administrator's. Its status and its output are only as trustworthy as its node.
"""

from curve_kube.client import KubeClient
from curve_kube.objects.pods import Pod
from curve_kube.selectors import Selector


def is_own(pod: Pod, namespace: str) -> bool:
    """Return whether a pod's labels can be believed. `namespace` is Curve's, and must not come from the pod."""
    return pod.namespace == namespace and not pod.is_static


async def list_own(kube: KubeClient, namespace: str, labels: Selector) -> list[Pod]:
    """Return Curve's pods that match a label selector. Raises MalformedObject instead of leaving one out."""
    return [pod for pod in await kube.list_all(Pod, namespace, labels=labels, strict=True) if is_own(pod, namespace)]
