"""The spec and status of a `CurveReplication`. The CSI controller reconciles it, in `curve_csi.replication`."""

from typing import Literal

from pydantic import Field

from curve_kube.replication import SiteStatus
from curve_operator.api.base import ApiModel, rule, rules
from curve_operator.api.cluster_status import Condition
from curve_operator.api.snapshot_schedule import LabelSelector


class ReplicatedClaims(ApiModel):
    """The PVCs of a replication at this site."""

    namespace: str = Field(
        max_length=63,
        pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
        description="Namespace of the PVCs. It may differ between the sites, and cannot be changed",
        json_schema_extra=rules(rule("self == oldSelf", "the namespace of the PVCs cannot be changed")),
    )
    selector: LabelSelector | None = Field(default=None, description="Defaults to all PVCs of the namespace")


class ReplicationSpec(ApiModel):
    """Which PVCs to replicate between this site and the one that has a CurveReplication of the same name."""

    initial_role: Literal["Primary", "Standby"] = Field(
        description="The role with which this site starts. Changing it later has no effect: use "
        "`kubectl curve replication promote NAME` and `demote`"
    )
    claims: ReplicatedClaims = Field(description="The PVCs, of which at most 32 may be block PVCs")
    interval_seconds: int = Field(
        default=60, ge=5, le=86400, description="The target age of the last point while this site is the primary"
    )
    storage_class_name: str = Field(
        default="",
        max_length=253,
        pattern=r"^[a-z0-9.-]*$",
        description="A block class of a replicated pool, in which this site creates volumes while it is the standby. "
        "Defaults to the pool with the name of the source's pool, or else the default pool",
    )


class ReplicationStatus(ApiModel, SiteStatus):
    """The state of a replication at this site."""

    conditions: list[Condition] = Field(default_factory=list)
