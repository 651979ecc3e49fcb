"""The actions that a plan can contain, and the plan itself.

Actions are plain data. Each has a `reason`, which is logged when a controller applies it.

A *replacement* gives a certificate authority or the token keyring new keys, for example after a leak. It goes through
several *phases*, so that the daemons trust the new keys before those are used (see `model.replacement`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod
from curve_operator.model.obstacles import Obstacle
from curve_operator.model.placement import SpreadProgress
from curve_operator.model.replacement import Replacement
from curve_operator.pki.authority import Authority


@dataclass(frozen=True)
class Apply:
    """Create or update a Kubernetes object by server-side apply."""

    manifest: Manifest
    reason: str


@dataclass(frozen=True)
class Delete:
    """Delete a Kubernetes object.

    If `version` is set, the object is deleted only if it still has that resourceVersion. `force` removes a pod without
    waiting for its node to confirm that it has stopped.
    """

    object_type: type[KubeObject]
    name: str
    reason: str
    version: str = ""
    force: bool = False

    @property
    def kind(self) -> str:
        """The name of the object's kind, such as "Pod"."""
        return self.object_type.resource.kind


@dataclass(frozen=True)
class ConfirmDeletion:
    """Annotate the cluster resource to record that nothing blocks its deletion.

    Later reconciles rely on the annotation instead of querying the MDS, which stops early in the teardown.
    """

    reason: str


@dataclass(frozen=True)
class Scale:
    """Set the number of replicas of a StatefulSet."""

    name: str
    replicas: int
    reason: str


@dataclass(frozen=True)
class SetVolumes:
    """Replace the volumes in the pod template of a StatefulSet or Deployment, and change nothing else."""

    object_type: type[KubeObject]
    name: str
    volumes: list[Manifest]
    reason: str


@dataclass(frozen=True)
class StoreAuthority:
    """Write a certificate authority (CA) to its Secret.

    Attributes:
        authority: The CA to write, or None to generate a new one.
        retired: PEM certificates of earlier CAs that a newly generated CA continues to trust.
    """

    secret: str
    authority: Authority | None
    reason: str
    retired: tuple[bytes, ...] = ()


@dataclass(frozen=True)
class IssueCertificate:
    """Write a new certificate signed by `authority`, its key and the trust bundle to the Secret `secret`."""

    authority: Authority
    secret: str
    common_name: str
    sans: tuple[str, ...]
    component: str
    reason: str


@dataclass(frozen=True)
class StoreTrustBundle:
    """Write the trust bundle of `authority` to the Secret `secret`, which keeps its certificate and key."""

    authority: Authority
    secret: str
    component: str
    reason: str


@dataclass(frozen=True)
class StoreKeyring:
    """Rotate the token keyring and write it to its Secret.

    `document` and `history` are the current values, in the format of `pki.keyring`. If `document` is empty, the first
    keyring is generated.
    """

    reason: str
    document: bytes = b""
    history: str = ""


@dataclass(frozen=True)
class AdvanceReplacement:
    """Bring the Secret of a CA or of the token keyring to a phase of its replacement, and record that in the Secret."""

    secret: str
    state: Replacement
    reason: str


@dataclass(frozen=True)
class RecordWait:
    """Record in a Secret how long the present phase of its replacement has waited, without changing its keys."""

    secret: str
    state: Replacement
    reason: str


@dataclass(frozen=True)
class RenameSecrets:
    """Copy the cluster's Secrets to names with a new random suffix, which no intruder can be watching after a leak."""

    reason: str


@dataclass(frozen=True)
class CopySecrets:
    """Copy the Secrets `sources` to the names with the current suffix, to complete an interrupted `RenameSecrets`."""

    sources: tuple[str, ...]
    reason: str


@dataclass(frozen=True)
class CreatePool:
    """Create a pool in the MDS: for metaservers if `meta` is set, otherwise for chunkservers.

    `zones` is how many zones each copyset must span. A disk's *scatter width* is the number of others with which it
    shares a copyset.
    """

    name: str
    replicas: int
    zones: int
    copysets: int
    scatter_width: int
    reason: str = ""
    meta: bool = False


@dataclass(frozen=True)
class DeletePool:
    """Delete a pool in the MDS, which refuses if the pool has volumes."""

    name: str
    reason: str


@dataclass(frozen=True)
class SetAdminState:
    """Drain, retire or reactivate a chunkserver or metaserver in the MDS.

    Attributes:
        state: The new administrative state. Empty leaves it unchanged.
        drained: The daemon IDs to record in an annotation of the StatefulSet `workload`, so that the operator can later
            recognize its own drains. None leaves the annotation unchanged.
    """

    id: int
    state: Literal["active", "draining", "retired", ""]
    workload: str
    drained: tuple[int, ...] | None
    reason: str


@dataclass(frozen=True)
class ChangeEtcd:
    """Perform one membership or maintenance operation on etcd.

    Attributes:
        step: "mark" records in etcd that it was restarted from a single member and may have lost changes, so that the
            next MDS leader restores the metadata from the disks.
        address: The host:port of the member that receives the request.
        member: The name of the member to which the operation applies.
        id: The etcd ID of that member.
        alarm: The type of alarm, for the step "disarm".
    """

    step: Literal["add", "promote", "remove", "elect", "defragment", "disarm", "mark"]
    address: str
    member: str
    id: int
    reason: str
    alarm: int = 0


@dataclass(frozen=True)
class SetFinalizers:
    """Replace the finalizers of the resource that is being reconciled."""

    finalizers: tuple[str, ...]
    reason: str


SecretAction = (
    StoreAuthority
    | IssueCertificate
    | StoreTrustBundle
    | StoreKeyring
    | AdvanceReplacement
    | RecordWait
    | RenameSecrets
    | CopySecrets
)
Action = (
    Apply
    | Delete
    | Scale
    | SetVolumes
    | SecretAction
    | CreatePool
    | DeletePool
    | ConfirmDeletion
    | SetAdminState
    | ChangeEtcd
    | SetFinalizers
)


@dataclass(frozen=True)
class ConditionUpdate:
    """The new value of one status condition. `ok` maps to the status: True, False, or None for Unknown."""

    type: str
    ok: bool | None
    reason: str
    message: str = ""


@dataclass(frozen=True)
class Restart:
    """The pods that a plan stops, and the StatefulSet that will create their successors."""

    workload: Manifest
    pods: Sequence[Pod]

    @property
    def name(self) -> str:
        return str(self.workload["metadata"]["name"])


@dataclass
class Plan:
    """The result of planning one reconcile: the actions to apply and the conditions to report.

    Attributes:
        waiting: What the operator is waiting for. A cluster's status shows the first entry after "waiting for".
        updating: Whether a rolling update is in progress.
        polling: Whether to reconcile again soon, even if there is no unfinished work to wait for.
    """

    actions: list[Action] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    conditions: list[ConditionUpdate] = field(default_factory=list)
    updating: bool = False
    polling: bool = False
    removal_messages: dict[str, str] = field(default_factory=dict)
    """A status message for each daemon that was removed from the spec, by daemon name."""
    released: set[str] = field(default_factory=set)
    """The names of the daemons that were removed from the spec and whose StatefulSets this reconcile deletes."""
    spread: list[SpreadProgress] = field(default_factory=list)
    """Components whose pods still have to move to separate nodes."""
    restarts: list[Restart] = field(default_factory=list)
    """The restarts among the actions. The controller first asks the API server whether it accepts the new pods."""
    obstacles: dict[Obstacle, set[str]] = field(default_factory=dict)
    """What keeps daemons from restarting, each with the nouns for those daemons."""

    def add(self, action: Action) -> None:
        self.actions.append(action)

    def wait_for(self, message: str) -> None:
        """Record something that the operator is waiting for, ignoring duplicates."""
        if message not in self.waiting:
            self.waiting.append(message)
