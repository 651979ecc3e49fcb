"""Configuration of an object server."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field, model_validator

from curve_storage.config import ConfigModel, TlsFiles


class VolumeConfig(ConfigModel):
    path: str = Field(pattern="^/.", description="of a volume with the label `object-store`, blank at first")
    id: int = Field(default=0, ge=0, description="of that volume; if given, no other is taken, whatever has its path")
    mds: list[str] = Field(min_length=1, description="host:port of the MDS members")
    service: str = Field(
        pattern=r".:\d+$", description="host:port that leads each new connection to any of this volume's servers"
    )


class ObjectServerConfig(ConfigModel):
    name: str = Field(default="", description="name in logs")
    data: Path | None = Field(
        default=None, description="directory of the objects, which has to exist; they are as safe as its disk"
    )
    volume: VolumeConfig | None = Field(default=None, description="in place of `data`; several servers may name one")
    advertise: str = Field(
        default="", pattern=r"^$|.:\d+$", description="with `volume`: host:port under which this server is reached"
    )
    listen: str = "0.0.0.0:6900"
    http: str = "0.0.0.0:6901"
    tls: TlsFiles | None = None
    keyring: Path | None = None
    log_level: str = "info"

    @model_validator(mode="after")
    def _has_one_place(self) -> ObjectServerConfig:
        if (self.data is None) == (self.volume is None):
            raise ValueError("give either `data` or `volume`")
        if self.volume is not None and not self.advertise:
            raise ValueError("`volume` needs `advertise`")
        return self
