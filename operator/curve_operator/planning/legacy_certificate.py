"""The one certificate that all clients had before nodes had their own, and which may do everything. Pure.

It lies in the Secret that nodes mount. A cluster that has it keeps it until the driver has been upgraded everywhere
and the feature level has risen; then that Secret holds the authority alone, and the MDS refuses certificates without a
role. Only `spec` brings it back: what pods say, root on a node can say.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from curve_operator import names
from curve_operator.model.observed import Observed, component_of, ready_since
from curve_operator.model.settings import Settings
from curve_operator.planning import downgrade_guard

REQUIRE_ROLE = "CURVE_REQUIRE_ROLE"
"""No key of the MDS's file: an older one would refuse that."""
ANNOTATION_BY_ROLE = f"{names.GROUP}/certificates-by-role"
"""On those pods of the driver that do without it."""

Pod = Mapping[str, Any]


def in_force(settings: Settings, observed: Observed) -> bool:
    """Whether the cluster has it now."""
    secret = observed.get("Secret", settings.shared_secret)
    if secret is not None:
        return bool((secret.get("data") or {}).get("tls.key"))
    mds = observed.get("StatefulSet", settings.mds_service)  # the Secret may have been deleted, to be made anew
    containers = mds["spec"]["template"]["spec"]["containers"] if mds else ()
    return bool(mds) and not any(each["name"] == REQUIRE_ROLE for one in containers for each in one.get("env") or ())


def wanted(settings: Settings, observed: Observed) -> bool:
    if settings.shared_certificate is not None:
        return settings.shared_certificate
    if not in_force(settings, observed):
        return False
    return downgrade_guard.may_be_open(observed) or bool(needed_by(settings, observed.other_pods))


def notes(settings: Settings, observed: Observed) -> list[str]:
    if not settings.tls or not wanted(settings, observed):
        return []
    if settings.shared_certificate:
        why = "tls.sharedCertificate says so"
    elif users := needed_by(settings, observed.other_pods):
        why = f"it is kept for {users}. Upgrade the driver, or set tls.sharedCertificate to false"
    else:
        (why,) = downgrade_guard.notes(["it ends"])
    return [f"the certificate in Secret {settings.shared_secret} may do everything: {why}"]


def needed_by(settings: Settings, pods: Sequence[Pod]) -> str:
    """Who may still use it; empty: nobody. pods: all of the namespace."""
    live = [pod for pod in pods if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")]
    users = [pod for pod in live if _mounts(pod, settings.shared_secret)]
    if not users:
        return "clients that the operator does not see"
    plugins = [pod for pod in users if component_of(pod) == "node" and _by_role(pod)]
    certified = {pod["spec"].get("nodeName") for pod in plugins if ready_since(pod) is not None}
    waiting = [pod for pod in users if not _by_role(pod) or pod["spec"].get("nodeName") not in certified]
    waiting += [pod for pod in live if _is_plugin(pod) and not _by_role(pod)]  # its volume host may be between pods
    return f"pod {names.some(sorted({pod['metadata']['name'] for pod in waiting}))}" if waiting else ""


def _is_plugin(pod: Pod) -> bool:
    return (pod["metadata"].get("labels") or {}).get(names.LABEL_NAME) == "curve-csi" and component_of(pod) == "node"


def _by_role(pod: Pod) -> bool:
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
