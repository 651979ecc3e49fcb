"""Phase out the legacy certificate with full access that all clients shared in release 0.1.0.

It is stored in the Secret that nodes mount. An upgraded cluster keeps it until the CSI driver is upgraded on every node
and the feature level has been raised. From then on that Secret holds only the trust bundle, and the MDS rejects
certificates without a role.

Only the spec can bring the certificate back. The state of pods cannot, because root on a node could forge it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from curve_operator import names
from curve_operator.model.observed import ObservedCluster, component_of, ready_since
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import downgrade_guard

REQUIRE_ROLE = "CURVE_REQUIRE_ROLE"
"""The environment variable that makes the MDS require roles. An older MDS would reject a new configuration key."""
ANNOTATION_BY_ROLE = f"{names.GROUP}/certificates-by-role"
"""The annotation on CSI driver pods that do not need the shared certificate."""

Pod = Mapping[str, Any]


def is_present(settings: ClusterSettings, observed: ObservedCluster) -> bool:
    """Return whether the cluster still has the full-access certificate that all clients shared in release 0.1.0."""
    secret = observed.get("Secret", settings.shared_secret)
    if secret is not None:
        return bool((secret.get("data") or {}).get("tls.key"))
    # The Secret may have been deleted to force its recreation, so check how the MDS is configured.
    mds = observed.get("StatefulSet", settings.mds_service)
    containers = mds["spec"]["template"]["spec"]["containers"] if mds else ()
    return bool(mds) and not any(each["name"] == REQUIRE_ROLE for one in containers for each in one.get("env") or ())


def is_needed(settings: ClusterSettings, observed: ObservedCluster) -> bool:
    """Return whether the cluster must keep the full-access certificate that all clients shared in release 0.1.0.

    `spec.tls.sharedCertificate` decides if it is set. Otherwise an existing certificate is kept while a downgrade is
    possible or a pod may still use it.
    """
    if settings.shared_certificate is not None:
        return settings.shared_certificate
    if not is_present(settings, observed):
        return False
    return downgrade_guard.is_downgrade_possible(observed) or bool(needed_by(settings, observed.other_pods))


def notes(settings: ClusterSettings, observed: ObservedCluster) -> list[str]:
    """Return a status note that explains why the shared certificate still exists, if it does."""
    if not settings.tls or not is_needed(settings, observed):
        return []
    if settings.shared_certificate:
        why = "tls.sharedCertificate is true"
    elif users := needed_by(settings, observed.other_pods):
        why = f"it is kept for {users}. Upgrade the driver, or set tls.sharedCertificate to false"
    else:
        (why,) = downgrade_guard.notes(["it will be removed"])
    return [f"the certificate in Secret {settings.shared_secret} grants full access: {why}"]


def needed_by(settings: ClusterSettings, pods: Sequence[Pod]) -> str:
    """Describe the pods that may still use the shared client certificate of release 0.1.0, or return "" if none does.

    `pods` are all pods in the namespace.
    """
    live = [pod for pod in pods if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")]
    users = [pod for pod in live if _mounts(pod, settings.shared_secret)]
    if not users:
        return "clients that the operator cannot see"
    plugins = [pod for pod in users if component_of(pod) == "node" and _uses_role_certificate(pod)]
    certified = {pod["spec"].get("nodeName") for pod in plugins if ready_since(pod) is not None}
    waiting = [pod for pod in users if not _uses_role_certificate(pod) or pod["spec"].get("nodeName") not in certified]
    # The volume host on an old plugin's node may be restarting, and so have no pod at the moment.
    waiting += [pod for pod in live if _is_plugin(pod) and not _uses_role_certificate(pod)]
    return f"pod {names.abbreviate(sorted({pod['metadata']['name'] for pod in waiting}))}" if waiting else ""


def _is_plugin(pod: Pod) -> bool:
    return (pod["metadata"].get("labels") or {}).get(names.LABEL_NAME) == "curve-csi" and component_of(pod) == "node"


def _uses_role_certificate(pod: Pod) -> bool:
    return ANNOTATION_BY_ROLE in (pod["metadata"].get("annotations") or {})


def _mounts(pod: Pod, secret: str) -> bool:
    for volume in pod["spec"].get("volumes") or ():
        sources = (volume.get("projected") or {}).get("sources") or ()
        named = [
            (volume.get("secret") or {}).get("secretName"),
            *((s.get("secret") or {}).get("name") for s in sources),
        ]
        if secret in named:
            return True
    return False
