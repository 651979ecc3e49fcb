"""What the dashboard needs from its environment, which is a playground or Kubernetes.

All methods report expected failures as CurveError, which the dashboard shows to the user.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from curve_storage.diagnosis.model import ClusterState


@dataclass(frozen=True)
class User:
    """An authenticated user, with the attributes that authorization needs."""

    name: str
    uid: str = ""
    groups: tuple[str, ...] = ()
    extra: tuple[tuple[str, tuple[str, ...]], ...] = ()

    @property
    def tenant(self) -> str:
        """The name under which the user's requests are queued. The service accounts of a namespace share one."""
        return self.name.rpartition(":")[0] if self.name.startswith("system:serviceaccount:") else self.name


@dataclass(frozen=True)
class Scope:
    """What a user may see: the whole cluster, or else only the claims in some namespaces."""

    cluster: bool = False
    namespaces: frozenset[str] = frozenset()


class Access(Protocol):
    """Authenticates and authorizes users. The dashboard reuses the answers for up to 30 seconds."""

    sign_in_command: str
    """The command with which a user obtains access. The sign-in page shows it."""

    async def authenticate(self, token: str) -> User:
        """Return the owner of a bearer token, or raise Unauthenticated."""

    async def find_scope(self, user: User, namespaces: Collection[str]) -> Scope:
        """Return whether the user may view the whole cluster, or else which of the given namespaces."""


class ActionKind(StrEnum):
    """The operations that a user can start from the dashboard. None of them deletes data."""

    EXPAND = "expand"
    """Grow a claim to `numbers["size"]` bytes."""
    LIMIT = "limit"
    """Limit a claim to `numbers["iops"]` and `numbers["bandwidth"]` bytes per second. Zero means no limit."""
    SNAPSHOT = "snapshot"
    """Take a snapshot of a claim, and call it `name`."""
    BACK_UP = "back-up"
    """Start a backup of a claim, and call it `name`."""
    RESTORE = "restore"
    """Create the claim `name` next to a claim, from its `RestorePoint` with the reference `source`."""
    RESTORE_DELETED = "restore-deleted"
    """Create a deleted claim again, from its `RestoreSource` with the reference `source`."""
    DRAIN = "drain"
    """Move all replicas off a disk."""
    CANCEL_DRAIN = "cancel-drain"
    BACK_UP_METADATA = "back-up-metadata"
    RECOVER = "recover"
    """Recover a volume from the trash."""


@dataclass(frozen=True)
class Action:
    """A validated request for a change to an object that the user can see.

    Attributes:
        target: For a claim, "NAMESPACE/NAME", or the path of a volume that has no claim. For a drain, the ID of the
            disk. For a recovery, the ID of the volume. For a backup of the metadata, "".
    """

    kind: ActionKind
    target: str
    name: str = ""
    numbers: dict[str, int] = field(default_factory=dict)
    source: str = ""


class Actions(Protocol):
    """Carries out actions. The dashboard offers only those in `kinds`."""

    kinds: frozenset[ActionKind]

    def format_command(self, action: Action, state: ClusterState) -> str:
        """Return the equivalent shell command, which the confirmation shows."""

    async def run(self, user: User, action: Action, state: ClusterState) -> None:
        """Carry out the action, or raise PermissionDenied if the user lacks the right to it."""

    async def check(self, user: User, action: Action, state: ClusterState) -> Sequence[str]:
        """Return the warnings that the confirmation shows. This may already raise what `run` would."""


@dataclass(frozen=True)
class RestoreSource:
    """The data that the claim NAMESPACE/NAME had at `time`.

    Attributes:
        reference: KIND/NAME, where the kind is "trash", "retained", "snapshot" or "backup".
        is_replaced: Whether it is a volume that was replaced on purpose, and so is not suggested.
        defect: What is known to be wrong with its data, such as "may have lost writes in a rescue", or "".
    """

    claim: str
    reference: str
    time: float
    size: int
    is_replaced: bool = False
    defect: str = ""


@dataclass(frozen=True)
class SourceListing:
    """The result of a search for sources, oldest first. `time` is 0 before the first search, and after an `error`."""

    time: float = 0.0
    sources: Sequence[RestoreSource] = ()
    warnings: Sequence[str] = ()
    error: str = ""

    def group_by_claim(self) -> dict[str, list[RestoreSource]]:
        """Return the sources of each claim, with the one to suggest first."""
        grouped: dict[str, list[RestoreSource]] = {}
        for each in sorted(reversed(self.sources), key=lambda source: source.is_replaced):
            grouped.setdefault(each.claim, []).append(each)
        return grouped


@dataclass(frozen=True)
class RestoreRun:
    """A restore that a user has started. `result` is that of `kubectl curve restore`, or "" while it is running."""

    claim: str
    source: str
    started: float
    result: str = ""
    detail: str = ""


class Recovery(Protocol):
    """Knows the claims that can be restored, including deleted ones."""

    runs: list[RestoreRun]
    """The running restores, followed by the latest ones that have ended."""

    def get_listing(self) -> SourceListing:
        """Return the result of the last search, and start another in the background if that is due."""


@dataclass(frozen=True)
class Backend:
    """What the dashboard needs from the platform that it runs on: cluster state, access control and actions.

    Attributes:
        name: The name of the cluster.
        collect: Returns the current state, within a few seconds even if parts of the cluster do not answer.
        actions: None makes the dashboard read-only.
        recovery: None if the dashboard cannot find deleted claims.
        secure_cookie: Whether the session cookie is restricted to HTTPS and to localhost.
    """

    name: str
    collect: Callable[[], Awaitable[ClusterState]]
    access: Access
    actions: Actions | None = None
    secure_cookie: bool = True
    recovery: Recovery | None = None
