"""Configuration of an object server."""

from pathlib import Path

from pydantic import Field, field_validator, model_validator

from curve_storage.startup.config import Address, ConfigModel, Size, TlsFiles
from curve_storage.units import BLOCK_SIZE, MiB


class VolumeConfig(ConfigModel):
    """The block volume that stores the objects, and how to reach the servers that share it."""

    path: str = Field(
        pattern="^/.",
        description="Path of the volume; it must have the label `object-store`, and be blank on first use",
    )
    id: int = Field(
        default=0, ge=0, description="ID of the volume; if set, another volume with the same path is never used"
    )
    mds: list[str] = Field(min_length=1, description="host:port of the MDS members")
    service: str = Field(
        pattern=r".:\d+$",
        description="host:port of a service that routes each new connection to one of this volume's servers",
    )
    max_size: Size = Field(
        default=0, ge=0, description="Size up to which the volume is extended before it fills up; 0 disables this"
    )
    allocation_unit: Size = Field(
        default=BLOCK_SIZE,
        description="Each object occupies a multiple of this power of two, from 4KiB to 1MiB; it applies only when a "
        "blank volume is formatted",
    )

    @field_validator("allocation_unit")
    @classmethod
    def _check_unit(cls, unit: int) -> int:
        if not BLOCK_SIZE <= unit <= MiB or unit.bit_count() != 1:
            raise ValueError("the allocation unit must be a power of two from 4KiB to 1MiB")
        return unit


class ObjectServerConfig(ConfigModel):
    """The configuration file of `curve-objectserver`. Exactly one of `data` and `volume` must be set."""

    name: str = Field(default="", description="Name of this server in logs")
    data: Path | None = Field(
        default=None,
        description="Existing directory that stores the objects; they are not replicated, so they are only as safe as "
        "its disk",
    )
    volume: VolumeConfig | None = Field(
        default=None, description="Block volume that stores the objects instead of `data`; several servers can share it"
    )
    advertise: Address = Field(
        default="",
        pattern=r"^$|.:\d+$",
        description="host:port at which clients and other servers reach this server; required with `volume`",
    )
    listen: str = "0.0.0.0:6900"
    http: str = "0.0.0.0:6901"
    tls: TlsFiles | None = None
    keyring: Path | None = None
    log_level: str = "info"

    @model_validator(mode="after")
    def _check_backend(self) -> ObjectServerConfig:
        if (self.data is None) == (self.volume is None):
            raise ValueError("set either `data` or `volume`, but not both")
        if self.volume is not None and not self.advertise:
            raise ValueError("the setting `volume` needs `advertise` to be set as well")
        return self
