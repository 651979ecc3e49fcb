"""The spec and status of a `CurveSnapshotSchedule`."""

from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from curve_operator.api.base import CRON_SCHEDULE, ApiModel, rule, rules
from curve_operator.api.cluster_status import Condition

DEFAULT_KEEP_DELETED_DAYS = 30
_LabelValue = Annotated[str, Field(max_length=63)]


class LabelRequirement(ApiModel):
    """A condition on one label."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "(self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) > 0)",
                "the operators In and NotIn need values, and the others take none",
            )
        )
    )
    key: str = Field(min_length=1, max_length=317, description="Key of the label")
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist"] = Field(description="How the label is tested")
    values: list[_LabelValue] = Field(default_factory=list, max_length=100, description="Values for In and NotIn")


class LabelSelector(ApiModel):
    """A standard Kubernetes label selector."""

    match_labels: dict[str, _LabelValue] = Field(default_factory=dict, description="Labels that a PVC must have")
    match_expressions: list[LabelRequirement] = Field(
        default_factory=list, max_length=100, description="Conditions that a PVC's labels must meet"
    )


class ScheduleSpec(ApiModel):
    """When to take VolumeSnapshots of which PVCs, and how many to keep."""

    schedule: CRON_SCHEDULE = Field(description="Five cron fields, or a name such as @daily")
    time_zone: str = Field(
        default="UTC", min_length=1, max_length=64, description="Time zone of the schedule, such as Europe/Berlin"
    )
    selector: LabelSelector | None = Field(
        default=None, description="Selects PVCs in this namespace. Defaults to all PVCs that the class covers"
    )
    volume_snapshot_class_name: str = Field(
        default="curve-snapshot",
        max_length=253,
        pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$",
        description="Class of the VolumeSnapshots. With curve-backup, they are stored in the cluster's bucket. "
        "PVCs of Curve's other driver get the class's companion, such as curve-fs-backup",
    )
    keep: int = Field(
        default=7,
        ge=1,
        le=10000,
        description="Number of ready VolumeSnapshots to keep for each PVC. Those that are younger than the minimum "
        "age of their class are kept too",
    )
    keep_deleted_days: int = Field(
        default=DEFAULT_KEEP_DELETED_DAYS,
        ge=1,
        le=36500,
        description="Days for which the VolumeSnapshots of a deleted PVC are kept",
    )
    suspend: bool = Field(default=False, description="Neither create nor delete VolumeSnapshots")


class ScheduleStatus(ApiModel):
    """The most recent and the next run of a schedule."""

    observed_generation: int = 0
    phase: Literal["Pending", "Active", "Suspended", "Failing"] = "Pending"
    message: str = ""
    last_schedule_time: str | None = Field(default=None, description="When the most recent run was due")
    last_successful_time: str | None = Field(
        default=None, description="The most recent run after which every selected PVC had a new, ready VolumeSnapshot"
    )
    next_schedule_time: str | None = Field(default=None, description="When the next run is due")
    started_request: str | None = Field(
        default=None, description="The last value of the annotation operator.curve.io/run-now that has started a run"
    )
    completed_request: str | None = Field(
        default=None, description="The last such value since which every selected PVC has a new, ready VolumeSnapshot"
    )
    ages_restart_time: str | None = Field(
        default=None,
        description="When the clock last jumped, or the schedule resumed after a suspension or a long outage. Ages "
        "count from this time at the earliest",
    )
    claims: int = Field(default=0, description="Number of selected PVCs")
    deleted_claims: int = Field(default=0, description="Number of deleted PVCs whose VolumeSnapshots are still kept")
    snapshots: int = Field(default=0, description="Number of ready VolumeSnapshots of this schedule")
    conditions: list[Condition] = Field(default_factory=list)
