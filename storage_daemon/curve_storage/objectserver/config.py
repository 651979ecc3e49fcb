"""Configuration of an object server."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from curve_storage.config import ConfigModel, TlsFiles


class ObjectServerConfig(ConfigModel):
    name: str = Field(default="", description="name in logs")
    data: Path = Field(description="directory of the objects, which has to exist; they are as safe as its disk")
    listen: str = "0.0.0.0:6900"
    http: str = "0.0.0.0:6901"
    tls: TlsFiles | None = None
    keyring: Path | None = None
    log_level: str = "info"
