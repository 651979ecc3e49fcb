"""Load a daemon's YAML configuration file and validate it with a pydantic model.

Unknown keys are rejected. An environment variable `CURVE_<FIELD>` overrides a top-level scalar value in the file.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import yaml
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from curve_storage.errors import ConfigError, InvalidArgument
from curve_storage.system.network import with_brackets
from curve_storage.units import parse_size


def as_size(value: Any) -> Any:
    """Convert a quantity such as "64Mi" to bytes, and return values of other types unchanged.

    Raises:
        ValueError: The quantity is malformed. pydantic reports this as an error of the field.
    """
    if not isinstance(value, str):
        return value
    try:
        return parse_size(value)
    except InvalidArgument as error:
        raise ValueError(str(error)) from error


Size = Annotated[int, BeforeValidator(as_size)]
"""A configuration field in bytes that also accepts a quantity such as "64Mi"."""
Address = Annotated[str, AfterValidator(with_brackets)]
"""A configuration field of the form host:port that also accepts an IPv6 host without brackets."""


class ConfigModel(BaseModel):
    """The base class of configuration models: immutable, with unknown keys rejected."""

    model_config = ConfigDict(extra="forbid", frozen=True)


SOCKET_DIRECTORY = Path("/run/curve/sockets")
"""The default directory of `wire.node_sockets`. On Kubernetes, pods mount a directory of their node there."""


class TlsFiles(ConfigModel):
    """The PEM files of a mutual TLS identity. They are reloaded when they change, so rotation needs no restart."""

    ca: Path
    cert: Path
    key: Path


class EtcdConfig(ConfigModel):
    """How to connect to etcd."""

    endpoints: list[str] = Field(
        min_length=1, description="Addresses of the etcd members, as host:port or http(s)://host:port"
    )
    tls: TlsFiles | None = None
    prefix: str = Field(default="", description="Key prefix, which lets several Curve clusters share one etcd")


def load[ModelT: BaseModel](model: type[ModelT], path: Path, environ: Mapping[str, str] = os.environ) -> ModelT:
    """Read the configuration file at `path`, apply environment overrides and validate the result.

    Raises:
        ConfigError: The file is unreadable or invalid. The message names the file, the field and the expected value.
            It is also raised for a variable such as CURVE_LOG__MAX_SIZE, which would otherwise have no effect.
    """
    try:
        text = path.read_text()
    except OSError as error:
        raise ConfigError(
            f"cannot read the configuration file: {error.strerror}", where=str(path), todo="Pass --config FILE"
        ) from error
    try:
        data = yaml.safe_load(text) or {}
    except yaml.YAMLError as error:
        raise ConfigError(f"not valid YAML: {error}", where=str(path), todo="Correct the file") from error
    if not isinstance(data, dict):
        raise ConfigError("the top level must be a mapping", where=str(path), todo="Write KEY: VALUE lines")
    for name, value in environ.items():
        field = name.removeprefix("CURVE_").lower()
        if name.startswith("CURVE_") and _is_scalar(model, field):
            data[field] = yaml.safe_load(value)
        elif name.startswith("CURVE_") and "__" in field and field.partition("__")[0] in model.model_fields:
            raise ConfigError(
                "an environment variable cannot override a key in a section",
                where=name,
                todo=f"Unset the variable, and set {field.replace('__', '.')} in {path}",
            )
    return parse(model, data, where=str(path))


def parse[ModelT: BaseModel](model: type[ModelT], data: Any, *, where: str) -> ModelT:
    """Validate `data` against `model`, and raise ConfigError for the first invalid field. `where` names the source."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"]) or "(top level)"
        raise ConfigError(f"{field}: {first['msg']}", where=where, todo="Correct this field and start again") from error


def _is_scalar(model: type[BaseModel], field: str) -> bool:
    """Return whether an environment variable may override `field`, which is never true for a nested model.

    For example, CURVE_ETCD names the etcd executable and must not replace the `etcd` section.
    """
    if field not in model.model_fields:
        return False
    annotation = model.model_fields[field].annotation
    return not (isinstance(annotation, type) and issubclass(annotation, BaseModel))
