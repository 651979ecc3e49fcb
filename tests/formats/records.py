"""Encode every msgspec struct, and check that the bytes keep their meaning.

Each struct has two samples, one with a value in every field and one with only the required fields, which fixes the
defaults. A sample is a line with the name of the struct, its MessagePack encoding in Base64, and its meaning as JSON.
"""

import base64
import json
import re
import zlib
from collections.abc import Iterator
from enum import Enum
from typing import Any

import msgspec
from msgspec import inspect

from tests.formats.product import NOT_FROZEN, definitions, with_present_names

FILE = "records.txt"


def is_struct(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, msgspec.Struct)


def collect() -> list[str]:
    """Return the lines for the present code."""
    structs = {name: value for name, value in definitions().items() if is_struct(value)}
    return sorted({line for name, struct in structs.items() for line in describe(name, struct)})


def describe(name: str, struct: type[msgspec.Struct]) -> Iterator[str]:
    for is_full in (True, False):
        encoded = msgspec.msgpack.encode(_example(inspect.type_info(struct), "", is_full))
        meaning = _meaning(msgspec.msgpack.decode(encoded, type=struct))
        yield f"{name} {base64.b64encode(encoded).decode()} {json.dumps(meaning, separators=(',', ':'))}"


def find_problem(line: str, structs: dict[str, Any]) -> str:
    """Return why a sample no longer has its meaning, or "" if it does."""
    name, encoded, meaning = line.split(" ", 2)
    name = with_present_names(name)
    if name not in structs:
        return "" if name.startswith(NOT_FROZEN) else f"{name} no longer exists"
    try:
        found = _flatten(_meaning(msgspec.msgpack.decode(base64.b64decode(encoded), type=structs[name])), name)
    except msgspec.MsgspecError as error:
        return f"{name} cannot be decoded: {error}"
    expected = {with_present_names(path): value for path, value in _flatten(json.loads(meaning), name)}
    now = dict(found)
    wrong = (path for path, value in expected.items() if path not in now or now[path] != value)
    return "; ".join(f"{path} was {expected[path]!r} and is {now.get(path, 'missing')!r}" for path in wrong)


def _flatten(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for name, child in value.items():
            yield from _flatten(child, f"{path}.{name}")
    elif isinstance(value, list) and value:
        for index, child in enumerate(value):
            yield from _flatten(child, f"{path}[{index}]")
    else:
        yield path, value


def _meaning(value: Any) -> Any:
    """Return a value as JSON data that has the attribute names, and the positions if they are what is encoded."""
    if isinstance(value, msgspec.Struct):
        # Without the position, two flags with equal values could change places unnoticed.
        label = "{1}@{0}" if value.__struct_config__.array_like else "{1}"
        return {label.format(*each): _meaning(getattr(value, each[1])) for each in enumerate(value.__struct_fields__)}
    if isinstance(value, dict):
        return _meaning(list(value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return [_meaning(each) for each in value]
    if isinstance(value, Enum):
        return value.name
    if value is msgspec.UNSET:
        return "UNSET"
    return f"0x{value.hex()}" if isinstance(value, bytes) else value


def _example(kind: Any, path: str, is_full: bool) -> Any:
    """Return a value of a type. It depends only on `path`, so that a new field leaves the other values unchanged."""
    number = zlib.crc32(path.encode())
    match kind:
        case inspect.StructType() | inspect.NamedTupleType():
            fields = [each for each in kind.fields if is_full or each.required]
            return kind.cls(**{each.name: _example(each.type, f"{path}.{each.name}", is_full) for each in fields})
        case inspect.UnionType():
            return None if kind.includes_none and not is_full else _example(kind.types[0], path, is_full)
        case inspect.ListType() | inspect.VarTupleType() | inspect.SetType() | inspect.FrozenSetType():
            return [_example(kind.item_type, path, is_full)] * (kind.min_length or 1)
        case inspect.TupleType():
            return [_example(each, f"{path}.{index}", is_full) for index, each in enumerate(kind.item_types)]
        case inspect.DictType():
            return {_example(kind.key_type, f"{path}.key", is_full): _example(kind.value_type, path, is_full)}
        case inspect.IntType():
            low = kind.ge if kind.ge is not None else kind.gt + 1 if kind.gt is not None else 0
            high = kind.le if kind.le is not None else kind.lt - 1 if kind.lt is not None else 9999
            step = kind.multiple_of or 1
            low = max(low, 0)
            return -(-low // step) * step + number % min((high - low) // step + 1, 9999) * step
        case inspect.StrType():
            digits = f"{number:08x}"
            return next(each for each in (digits, 2 * digits, "1-2") if re.search(kind.pattern or "", each))
        case inspect.BytesType():
            return number.to_bytes(4).ljust(kind.min_length or 0, b"x")[: kind.max_length]
        case inspect.BoolType():
            return True
        case inspect.FloatType() | inspect.AnyType():
            return number % 9999 + 0.5
        case inspect.LiteralType():
            return kind.values[-1 if is_full else 0]
        case inspect.EnumType():
            return list(kind.cls)[-1 if is_full else 0]
    raise TypeError(f"cannot make a sample of the field {path}, which is a {kind}. Add that type to {__file__}")
