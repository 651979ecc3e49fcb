"""The status of a `CurveReplication`, which the CSI controller writes and `kubectl curve replication` reads.

The present role and the request to change it are both part of the status. Tools that apply manifests from Git or from
a backup never write a status, so they can neither revert nor repeat a promotion.
"""

from typing import Literal

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

AWAITS_DATA = "csi.curve.io/awaits-data"
"""The annotation of a PVC that must not get an empty volume. Its value is the PVC's UID, so it is void on a copy.

A person sets it to "false" to get an ordinary volume.
"""
Action = Literal["Promote", "Demote", "Drill"]
ClaimState = Literal["Bound", "Reserved", "Releasing", "Missing", "Conflict", "Unsupported"]
"""The state of a PVC in a replication.

    Bound        It has the replicated data.
    Reserved     The data waits for it.
    Releasing    It was deleted, but it or its PersistentVolume still exists.
    Missing      It waits, but there is no data.
    Conflict     It has other data, or cannot use the replicated data.
    Unsupported  It cannot be replicated.
"""


class _Model(BaseModel):
    model_config = ConfigDict(extra="ignore", alias_generator=to_camel, populate_by_name=True, frozen=True)


class SharedSource(_Model):
    """The quota directory whose backups hold the files of a replicated shared PVC."""

    cluster: str = Field(max_length=100, description="ID of its cluster")
    path: str = Field(max_length=512, description="FILESYSTEM/DIRECTORY")
    origin: str = Field(default="", max_length=100, description="The backup from which it was restored")
    final: str = Field(default="", max_length=100, description="The backup that a demotion has made of it")


class ClaimStatus(_Model):
    """The status of one PVC in a replication or in a failover drill. The PVC itself need not exist."""

    name: str = Field(max_length=253, pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    state: ClaimState = "Reserved"
    message: str = Field(default="", description="What is wrong, and what to do")
    manifest: str = Field(default="", description="The portable fields of the PVC at the primary, as JSON")
    bound_to: str = Field(default="", description="The PersistentVolume to which the PVC is bound")
    volume: str = Field(default="", description="The CSI ID of the block volume with its data")
    shared: SharedSource | None = Field(default=None, description="Set for a shared PVC")
    backup: str = Field(default="", description="The backup from which a shared PVC would be restored")
    backup_time: str = ""


class Request(_Model):
    """The latest command of `kubectl curve replication`, which is carried out once."""

    id: str = Field(pattern=r"^[a-z0-9-]{1,40}$")
    action: Action
    force: bool = False
    namespace: str = Field(default="", pattern=r"^[a-z0-9-]{0,63}$", description="The namespace of a drill")
    state: Literal["New", "Preparing", "Applied", "Done", "Failed"] = "New"
    message: str = ""
    started: int = Field(default=0, description="Seconds since 1970")
    force_token: str = Field(default="", description="Lets the snapshotclone service force this one request")
    backups: dict[str, str] = Field(default_factory=dict, description="A demotion's backup of each shared PVC")

    @property
    def is_running(self) -> bool:
        return self.state not in ("Done", "Failed")


class Drill(_Model):
    """A failover drill: test copies of the standby site's PVCs, as of one instant, in another namespace."""

    namespace: str
    uid: str = Field(description="UID of the namespace")
    time: str = Field(description="When the point was taken")
    claims: list[ClaimStatus] = Field(default_factory=list)


class SiteStatus(_Model):
    """The state of a replication at this site."""

    observed_generation: int = 0
    phase: str = Field(default="Pending", description='Usually "Seeding" at first, and then "Replicating"')
    message: str = ""
    role: str = Field(default="", description="Primary or Standby")
    last_sync_time: str | None = Field(default=None, description="When the standby's newest point was taken")
    last_sync_bytes: int = Field(default=0, description="Size of that point in the bucket")
    claims: list[ClaimStatus] = Field(default_factory=list)
    ordinary_claims: list[str] = Field(
        default_factory=list, description="UIDs of the pending PVCs of the namespace that need no replicated data"
    )
    diverged: list[str] = Field(default_factory=list, description="Snapshots of writes that a failover has abandoned")
    retained: list[str] = Field(default_factory=list, description="Volumes that the primary no longer replicates")
    drills: list[Drill] = Field(default_factory=list)
    request: Request | None = None

    @property
    def is_serving(self) -> bool:
        """Whether this site is the primary, and is not about to give that role up."""
        # "Superseded" means that both sites are primary, and the other one was promoted last.
        is_demoting = self.request is not None and self.request.action == "Demote" and self.request.is_running
        return self.role == "Primary" and self.phase not in ("Demoting", "Superseded") and not is_demoting
