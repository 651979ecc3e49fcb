"""The state of a replacement of a cluster's credentials, which a change of `spec.credentials` requests.

The Secrets of the cluster's CA, of etcd's CA and of the token keyring each record their progress in an annotation. It
is written together with the keys, so the operator can stop at any point, and does not depend on the resource's
status.

A *request* is a hash of `spec.credentials`, so each change of that section starts a new replacement. The annotation is
PHASE/REQUEST/RECORDED/WAITED. A phase that waits can time out. The operator adds up the time for which it has worked on
the phase in `waited`, so a long outage of the operator does not use up the timeout.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import Enum

from curve_kube.objects.core import Secret, Taint
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.model.owned_objects import OwnedObjects
from curve_storage.telemetry.credentials import CredentialReport


class Phase(Enum):
    """A phase of a replacement. They follow each other in this order, and are the reasons of its condition."""

    ISOLATING = "Isolating"
    """A compromised node can read the Secrets, so no new key is written."""
    RENAMING = "Renaming"
    """The Secrets move to names that no intruder can be watching, and the pods restart to mount them."""
    DISTRIBUTING = "Distributing"
    """The new keys are trusted, and the old ones still sign."""
    SWITCHING = "Switching"
    """The new keys sign, and the old ones are still trusted."""
    REVOKING = "Revoking"
    """The old keys have left the Secrets."""
    REPLACED = "Replaced"
    """No pod trusts the old keys."""

    @property
    def position(self) -> int:
        return list(Phase).index(self)

    @property
    def following(self) -> Phase:
        return list(Phase)[self.position + 1]


@dataclass(frozen=True)
class Replacement:
    """How far one Secret has come with a request. See `CredentialSettings.request`.

    Attributes:
        recorded: When the operator wrote this state.
        waited: How long the operator had worked on the phase by then.
    """

    request: str
    phase: Phase
    recorded: datetime
    waited: timedelta = timedelta()

    def to_annotation(self) -> str:
        # The deadline is `recorded` + timeout - `waited`. Each update advances both values by the same time, so
        # rounding them down to seconds takes the same fraction from each, and the deadline does not drift.
        return f"{self.phase.value}/{self.request}/{int(self.recorded.timestamp())}/{int(self.waited.total_seconds())}"


_EPOCH = datetime.fromtimestamp(0, UTC)
NEVER_REQUESTED = Replacement("", Phase.REPLACED, _EPOCH)


def stored_replacement(secret: Secret | None) -> Replacement:
    """Return the state that a Secret records. A malformed one makes the replacement start again."""
    text = secret.metadata.annotations.get(names.ANNOTATION_REPLACEMENT, "") if secret else ""
    if not text:
        return NEVER_REQUESTED
    try:
        phase, request, recorded, waited = text.split("/")
        return Replacement(
            request, Phase(phase), datetime.fromtimestamp(int(recorded), UTC), timedelta(seconds=int(waited))
        )
    except ValueError, OverflowError, OSError:
        return Replacement("", Phase.ISOLATING, _EPOCH)


def has_compromised_taint(taints: Sequence[Taint]) -> bool:
    """Return whether a node has the taint that evicts the pods of a compromised node."""
    return any(taint.key == names.TAINT_COMPROMISED and taint.effect == "NoExecute" for taint in taints)


def is_marked_compromised(labels: Mapping[str, str], taints: Sequence[Taint]) -> bool:
    """Return whether an administrator has labeled or tainted a node as compromised.

    Unlike an entry in `spec.credentials`, these marks survive a rollback of the release and a restore of the resource.
    """
    return names.LABEL_COMPROMISED in labels or has_compromised_taint(taints)


@dataclass(frozen=True)
class CredentialSettings:
    """The settings from `spec.credentials`."""

    generation: int = 0
    compromised_nodes: frozenset[str] = frozenset()

    @property
    def request(self) -> str:
        """A value that changes with these settings, and is empty for the defaults."""
        if not self.generation and not self.compromised_nodes:
            return ""
        return names.short_hash(f"{self.generation} {sorted(self.compromised_nodes)}", 16)

    def is_pending_for(self, secret: Secret | None) -> bool:
        """Return whether the replacement of a Secret's keys has yet to begin or to end."""
        stored = stored_replacement(secret)
        return stored.request != self.request or stored.phase is not Phase.REPLACED


DEFAULT_CREDENTIALS = CredentialSettings()


@dataclass(frozen=True)
class CredentialsView:
    """Which pods have the cluster's credentials.

    Attributes:
        pods: All pods of the namespace during a replacement or a change of the TLS mode. Otherwise only those on
            compromised nodes.
        reports: What each pod that has answered uses, by pod name.
        object_servers: The Deployments of the cluster's CurveFilesystems. They are read only during a replacement.
    """

    pods: Sequence[Pod] = ()
    reports: Mapping[str, CredentialReport] = field(default_factory=dict)
    object_servers: OwnedObjects = field(default_factory=OwnedObjects)


NO_CREDENTIALS_VIEW = CredentialsView()
