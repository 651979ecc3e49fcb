"""The properties of a block volume that must follow its data, such as the size of its sectors.

A volume gets its properties when it is created empty. Its snapshots, clones, copies, backups and standby copies have
the same ones. A setting that a copy may choose for itself, such as its pool, its encryption or its limits, is not a
property.

Records store `VolumeProperties` whole. StorageClasses, PersistentVolumes, the command line and gRPC messages have the
same names with text values, which this module calls parameters. Both forms omit default values. An older version
therefore accepts every volume that does not use a newer property, and refuses the others with NewerVersion.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, get_args

import msgspec

from curve_storage.errors import FailedPrecondition, InvalidArgument, NewerVersion


@dataclass(frozen=True)
class Rule:
    """What each property declares besides its type.

    Attributes:
        allowed: Its valid values, as they are named in messages.
        level: The feature level that a cluster needs before a volume may have another value than the default.
    """

    allowed: str
    level: int


class VolumeProperties(
    msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True, forbid_unknown_fields=True
):
    """The properties of one volume. Once released, neither the default nor the valid values of a field may change.

    Attributes:
        sector_size: The bytes in a sector of the volume's device. Partition tables and file systems depend on it.
    """

    sector_size: Annotated[Literal[512, 4096], Rule(allowed='"512" or "4096"', level=1)] = 4096

    def to_parameters(self) -> dict[str, str]:
        """Return the properties that differ from their defaults, as text."""
        return {name: _to_text(value) for name, value in msgspec.to_builtins(self).items()}

    def to_all_parameters(self) -> dict[str, str]:
        """Return every property as text, including those that have their default value."""
        return {name: _to_text(getattr(self, field.name)) for name, field in _FIELDS.items()}

    def with_parameters(self, parameters: Mapping[str, str]) -> VolumeProperties:
        """Return a copy with the given properties changed. Raise InvalidArgument for an invalid name or value."""
        changes = {}
        for name, text in parameters.items():
            if name not in _FIELDS:
                raise InvalidArgument(
                    f"{name[:80]!r} is not a property of volumes", todo=f"Use one of: {', '.join(PARAMETERS)}"
                )
            changes[_FIELDS[name].name] = _from_text(name, text)
        return msgspec.structs.replace(self, **changes)

    def describe_differences(self, wanted: VolumeProperties) -> list[str]:
        """Return a phrase such as "sectorSize 4096, not 512" for each property that differs from `wanted`."""
        own = self.to_all_parameters()
        other = wanted.to_all_parameters()
        return [f"{name} {own[name]}, not {other[name]}" for name in PARAMETERS if own[name] != other[name]]

    def check_level(self, cluster_level: int, where: str) -> None:
        """Raise FailedPrecondition if a property is set that some daemons of the cluster may not know yet."""
        for name in self.to_parameters():
            needed = _rule_of(name).level
            if needed > cluster_level:
                raise FailedPrecondition(
                    f"cannot set {name}: it needs feature level {needed}, but the cluster is at level {cluster_level}",
                    where=where,
                    todo="See what the next level is waiting for: curve feature-level show",
                )


DEFAULT: Final = VolumeProperties()
_FIELDS: Final = {field.encode_name: field for field in msgspec.structs.fields(VolumeProperties)}
PARAMETERS: Final = tuple(_FIELDS)
"""The names of all properties, as they are written in a StorageClass."""
_UNKNOWN_FIELD: Final = re.compile(r"Object contains unknown field `(.*)` - at `\$.*\.properties`", re.DOTALL)


def parse(parameters: Mapping[str, str]) -> VolumeProperties:
    """Return the properties that a request asks for. Raise InvalidArgument for an invalid name or value."""
    return DEFAULT.with_parameters(parameters)


def select(settings: Mapping[str, str]) -> dict[str, str]:
    """Return those parameters of a StorageClass, or attributes of a PersistentVolume, that are properties."""
    return {name: text for name, text in settings.items() if name in _FIELDS}


def from_reply(parameters: Mapping[str, str]) -> VolumeProperties:
    """Return the properties that a daemon has reported. Raise NewerVersion if this version does not know one."""
    for name in parameters:
        if name not in _FIELDS:
            raise _unknown_property(name)
    return parse(parameters)


def raise_if_newer(error: Exception, where: str = "") -> None:
    """Raise NewerVersion if msgspec has refused a record because its `properties` include an unknown one.

    Call this before reporting a decoding error as corruption, because such a record is intact.
    """
    if match := _UNKNOWN_FIELD.fullmatch(str(error)):
        raise _unknown_property(match[1], where) from error


def _unknown_property(name: str, where: str = "") -> NewerVersion:
    return NewerVersion(
        f"the volume has the property {name[:80]!r}, which this version of Curve does not support",
        where=where,
        todo="Upgrade this component to the version that created the volume, or a newer one",
    )


def _rule_of(name: str) -> Rule:
    return next(each for each in get_args(_FIELDS[name].type) if isinstance(each, Rule))


def _to_text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _from_text(name: str, text: str) -> Any:
    invalid = InvalidArgument(f"{text[:80]!r} is not a valid value for {name}", todo=f"Use {_rule_of(name).allowed}")
    try:
        value = msgspec.convert(text, _FIELDS[name].type, strict=False)
    except msgspec.ValidationError:
        raise invalid from None
    # msgspec also accepts other spellings of a value, such as "5.12e2".
    if _to_text(value) != text:
        raise invalid
    return value
