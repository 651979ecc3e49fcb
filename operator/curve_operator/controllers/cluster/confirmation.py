"""Decide whether all pods have completed a phase of the replacement of leaked credentials.

A kubelet takes up to a minute or two to update the files of a pod's Secrets. Each pod therefore serves a *report* with
the digests of the files that it has loaded, and with its certificates. A pod has *confirmed* a phase when its report
matches the present contents of its Secrets.

The pods first trust the new CA, then present certificates that it has signed (the phase SWITCHING), and finally stop
trusting the old one. Only SWITCHING therefore needs a check of who has signed a pod's certificate.
"""

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.controllers.cluster.etcd_ca import members_trust
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.kube.secrets import data
from curve_operator.model.observed import ObservedCluster, component_of, named_port
from curve_operator.model.replacement import Phase
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_storage.telemetry.credentials import CredentialReport, digest

_REPORTING_APPLICATIONS = (names.APPLICATION, names.STORE_APPLICATION, "curve-csi")
_REPORTED_FILES = ("ca.crt", "tls.crt", "keyring.json")


def must_confirm(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a replacement waits for a pod.

    A pod on a failed node cannot answer, and gets the current Secrets when the node returns.
    """
    return is_on_usable_node(settings, observed, pod) and can_report(observed, pod)


def is_on_usable_node(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a pod's node is ready and not compromised."""
    node = observed.nodes_by_name.get(pod.spec.node_name)
    return node is not None and node.ready and node.name not in observed.compromised_nodes(settings.credentials)


def can_report(observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a pod is running with credentials of this cluster, and serves a report on them.

    The dashboard has no port for the report, and no I/O depends on it. A compromised node could create a static pod
    with Curve's labels. Such a pod cannot mount a Secret, so it does not count and cannot hold up the replacement.
    """
    if pod.metadata.labels.get(names.LABEL_NAME) not in _REPORTING_APPLICATIONS or not named_port(pod, "http"):
        return False
    return pod.status.phase == "Running" and bool(mounted_secrets(observed, pod))


def mounted_secrets(observed: ObservedCluster, pod: Pod) -> list[Secret]:
    """Return those of the cluster's Secrets that a pod mounts."""
    found = (observed.get(Secret, name) for volume in pod.spec.volumes for name in volume.secret_names)
    return [secret for secret in found if secret is not None]


def list_unconfirmed(settings: ClusterSettings, observed: ObservedCluster, phase: Phase) -> list[Pod]:
    """Return the pods that must confirm the phase and have not."""
    return [
        pod
        for pod in observed.credentials.pods
        if must_confirm(settings, observed, pod) and not _has_confirmed(settings, observed, pod, phase)
    ]


def find_lagging(settings: ClusterSettings, observed: ObservedCluster, phase: Phase) -> str:
    """Return who has not confirmed the phase, as words for a message, or "" if everyone has."""
    if lagging := sorted(pod.name for pod in list_unconfirmed(settings, observed, phase)):
        return f"the pods {names.abbreviate(lagging)}"
    # etcd loads its CAs only at startup.
    if not settings.etcd.external:
        etcd_ca = parse_authority(observed.get(Secret, settings.etcd_ca_secret))
        if etcd_ca is None or not members_trust(observed, etcd_ca):
            return "the etcd members, which restart one at a time,"
    return ""


def _has_confirmed(settings: ClusterSettings, observed: ObservedCluster, pod: Pod, phase: Phase) -> bool:
    report = observed.credentials.reports.get(pod.name)
    if report is None:
        # A process that is not running reads the files when it starts.
        return any(each.state.running is None for each in pod.status.container_statuses)
    needs_new_certificate = phase is Phase.SWITCHING
    # The report of an etcd member has only the certificate that it presents.
    if component_of(pod) == "etcd":
        return not needs_new_certificate or _is_signed_by(report, observed.get(Secret, settings.etcd_ca_secret))
    secrets = mounted_secrets(observed, pod)
    contents = (data(secret, key) for secret in secrets for key in _REPORTED_FILES)
    if not all(digest(content) in report.digests for content in contents if content):
        return False
    # The CSI pods mount only the CA certificates. They request their own certificate again when another CA signs.
    requests_certificate = any(secret.name == settings.trust_secret for secret in secrets)
    if needs_new_certificate and requests_certificate:
        return _is_signed_by(report, observed.get(Secret, settings.ca_secret))
    return True


def _is_signed_by(report: CredentialReport, ca_secret: Secret | None) -> bool:
    authority = parse_authority(ca_secret)
    return authority is not None and all(tls.is_signed_by(each.encode(), authority) for each in report.certificates)
