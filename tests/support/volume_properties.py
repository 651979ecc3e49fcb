"""Build properties of a volume in which every field is set, so that tests cover a new field without a change."""

import msgspec
from msgspec import inspect

from curve_storage.model.volume_properties import VolumeProperties


def _other_value(field: inspect.Field) -> object:
    """Return a valid value of a field that is not its default."""
    match field.type:
        case inspect.LiteralType(values=values):
            return next(each for each in values if each != field.default)
        case inspect.BoolType():
            return not field.default
        case inspect.IntType(ge=lowest, le=highest):
            return next(each for each in (highest, lowest, field.default + 1) if each not in (None, field.default))
    raise TypeError(f"cannot choose a value for the property {field.name}. Add its type to {__file__}")


def without_defaults() -> VolumeProperties:
    """Return properties of which none has its default value."""
    struct = inspect.type_info(VolumeProperties)
    assert isinstance(struct, inspect.StructType)
    return msgspec.convert({each.encode_name: _other_value(each) for each in struct.fields}, VolumeProperties)
