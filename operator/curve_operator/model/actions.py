"""What a plan may ask for. Each action carries the sentence that explains it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from curve_operator.model.placement import Spread
from curve_operator.pki.authority import Authority


@dataclass(frozen=True)
class Apply:
    manifest: Mapping[str, Any]
    reason: str


@dataclass(frozen=True)
class Delete:
    """version: of the object that is meant; one that has changed since stays."""

    api: str
    kind: str
    name: str
    reason: str
    version: str = ""


@dataclass(frozen=True)
class Disown:
    """The object stays when the owners with these uids go."""

    api: str
    kind: str
    name: str
    owners: tuple[str, ...]
    reason: str


@dataclass(frozen=True)
class MarkClaim:
    """Note on a store's claim which file system it has the data of: its id, or `filesystem.seen.DELETED`."""

    name: str
    filesystem: str
    reason: str


@dataclass(frozen=True)
class ConfirmDeletion:
    """Note on the resource that it may go: from then on the MDS need not be asked, which is the first to end."""

    reason: str


@dataclass(frozen=True)
class Scale:
    """Replicas of a StatefulSet."""

    name: str
    replicas: int
    reason: str


@dataclass(frozen=True)
class StoreAuthority:
    """Write the CA; `authority` None: make a new one, beside which `retired` (PEM) stay trusted.

    secret: "" for the cluster's."""

    authority: Authority | None
    reason: str
    retired: tuple[bytes, ...] = ()
    secret: str = ""


@dataclass(frozen=True)
class IssueCertificate:
    """A certificate for `secret`, signed by `authority`. keep: (cert, key) to leave, only the trust bundle is new;
    both empty: it is all that the Secret holds."""

    authority: Authority
    secret: str
    common_name: str
    sans: tuple[str, ...]
    component: str
    reason: str
    keep: tuple[bytes, bytes] | None = None


@dataclass(frozen=True)
class StoreKeyring:
    """document and history as in `keyring`; empty: make the first one."""

    reason: str
    document: bytes = b""
    history: str = ""


@dataclass(frozen=True)
class CreatePool:
    name: str
    replicas: int
    zones: int
    copysets: int
    scatter_width: int
    reason: str = ""
    meta: bool = False


@dataclass(frozen=True)
class RaiseFeatureLevel:
    reason: str


@dataclass(frozen=True)
class SetAdminState:
    """Of a chunkserver or metaserver in the MDS; state "": it stays.

    drained: the ids that StatefulSet `workload` is to name as drained by the operator; None: as it does."""

    id: int
    state: Literal["active", "draining", "retired", ""]
    workload: str
    drained: tuple[int, ...] | None
    reason: str


@dataclass(frozen=True)
class ChangeEtcd:
    """address: host:port of the member that is asked. member, id: of the one that is meant. alarm: to disarm."""

    step: Literal["add", "promote", "remove", "elect", "defragment", "disarm"]
    address: str
    member: str
    id: int
    reason: str
    alarm: int = 0


@dataclass(frozen=True)
class SetFinalizers:
    finalizers: tuple[str, ...]
    reason: str


Action = (
    Apply
    | Delete
    | Disown
    | MarkClaim
    | Scale
    | StoreAuthority
    | IssueCertificate
    | StoreKeyring
    | CreatePool
    | RaiseFeatureLevel
    | ConfirmDeletion
    | SetAdminState
    | ChangeEtcd
    | SetFinalizers
)


@dataclass(frozen=True)
class Finding:
    """One condition of the status: a role's state and what it waits for."""

    type: str
    ok: bool | None
    reason: str
    message: str = ""


@dataclass
class Plan:
    actions: list[Action] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    updating: bool = False
    leaving: dict[str, str] = field(default_factory=dict)
    """Daemon that is no longer in the resource → what becomes of it."""
    released: set[str] = field(default_factory=set)
    """Those of them that go in this round."""
    spread: list[Spread] = field(default_factory=list)
    """What roles have yet to move to nodes of its own."""
    held: list[str] = field(default_factory=list)
    """What is put off for the way back to the release before."""

    def add(self, action: Action) -> None:
        self.actions.append(action)

    def require(self, action: RaiseFeatureLevel) -> None:
        """In place of the pools of this round: with one the cluster would no longer be new when it has failed."""
        self.actions = [*(each for each in self.actions if not isinstance(each, CreatePool)), action]

    def wait(self, sentence: str) -> None:
        if sentence not in self.waiting:
            self.waiting.append(sentence)
