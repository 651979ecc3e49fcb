"""List the declared formats and the public names as lines. A later version may add lines, but must keep every line."""

import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum, StrEnum
from importlib import import_module
from typing import Any, get_args

import yaml
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

from tests.formats import public_names
from tests.formats.product import NOT_FROZEN, definitions, with_present_names
from tests.formats.records import is_struct
from tests.support.builds import ROOT

FILE = "declarations.txt"
_REQUIRES = " requires"
_MODULES_WITH_CODES = (
    "block.chunkserver.copyset.commands",
    "consensus.entry",
    "consensus.payloads",
    "consensus.raft.messages",
    "consensus.wal.record",
    "fs.metadata.keys",
    "fs.protocol.requests.base",
    "objectstore.protocol",
    "wire.frame",
)
"""The modules whose public numbers and byte strings are stored or sent, except for limits."""
_MODULES_WITH_NAMES = (
    "curve_csi.block.controller",
    "curve_csi.block.filesystem",
    "curve_csi.block.parameters",
    "curve_operator.disk_setup.main",
    "curve_operator.names",
    "replica_server.copysets",
    "replica_server.snapshot_install",
)
"""The modules whose public strings are stored in Kubernetes objects or on disks, except for hints."""
_STORED_NAME = re.compile(r"[A-Z][A-Z_]*_LABEL|PREFIX|DIRECTORY|MARKER_NAME")
"""The constants that hold the labels of volumes, and the places of keys, objects and volumes."""
_KUBERNETES_KEY = re.compile(r"[a-z.]*curve\.io/[a-z-]+")
"""The keys of Curve's own labels, annotations and finalizers."""


def collect() -> list[str]:
    """Return the lines for the present code."""
    lines = [line for name, value in definitions().items() for line in describe_definition(name, value)]
    for path in sorted(ROOT.glob("storage_daemon/curve_storage/proto/*_pb2.py")):
        serialized = import_module(f"curve_storage.proto.{path.stem}").DESCRIPTOR.serialized_pb
        lines += describe_proto(FileDescriptorProto.FromString(serialized))
    for path in sorted(ROOT.glob("crds/*.yaml")):
        lines += describe_crd(yaml.load(path.read_text(), yaml.CSafeLoader))
    return sorted(lines + public_names.collect())


def find_broken(frozen: Iterable[str], present: Iterable[str]) -> list[str]:
    """Return the frozen lines that no longer hold. An object of a CRD may require fewer fields, but no others."""
    lines = set(present)
    required = dict(_split_requirement(line) for line in lines if _REQUIRES in line)

    def holds(line: str) -> bool:
        if _REQUIRES in line:
            path, names = _split_requirement(line)
            return path in required and required[path] <= names
        return line in lines or line.split()[1].startswith(NOT_FROZEN)

    return [line for line in map(with_present_names, frozen) if not holds(line)]


def _split_requirement(line: str) -> tuple[str, set[str]]:
    path, _, names = line.partition(_REQUIRES)
    return path, set(names.split())


def describe_definition(name: str, value: Any) -> Iterator[str]:
    module, _, own_name = name.removeprefix("curve_storage.").rpartition(".")
    if isinstance(value, struct.Struct):
        yield f"layout {name} {value.format}"
    elif isinstance(value, type) and issubclass(value, IntEnum | StrEnum):
        yield from (f"code {name}.{each.name} = {each.value!r}" for each in value)
    elif get_args(value) and all(map(is_struct, get_args(value))):
        yield from (f"union {name} includes {each.__name__}" for each in get_args(value))
    elif (module, own_name) == ("wire.status", "STATUS"):
        yield from (f"code {name}.{code} = {number}" for code, number in value.items())
    elif (module, own_name) == ("mds.state.records", "TABLES"):
        yield from (f"name {name}.{table} holds {record.__name__}" for table, record in value.items())
    elif isinstance(value, str) and _is_stored_name(module, own_name, value):
        yield f"name {name} = {value!r}"
    elif module in _MODULES_WITH_CODES and type(value) in (int, bytes) and not own_name.startswith(("_", "MAX_")):
        yield f"code {name} = {value!r}"


def _is_stored_name(module: str, name: str, value: str) -> bool:
    if _STORED_NAME.fullmatch(name) or _KUBERNETES_KEY.fullmatch(value):
        return True
    return module in _MODULES_WITH_NAMES and not name.startswith("_") and not name.endswith("_HINT")


def describe_proto(file: FileDescriptorProto) -> Iterator[str]:
    yield from _describe_types(file.package, file.message_type, file.enum_type)
    for service in file.service:
        for method in service.method:
            request = "stream " * method.client_streaming + method.input_type
            reply = "stream " * method.server_streaming + method.output_type
            yield f"grpc {file.package}.{service.name}.{method.name} takes {request} and returns {reply}"


def _describe_types(scope: str, messages: Iterable[DescriptorProto], enums: Iterable[Any]) -> Iterator[str]:
    for enum in enums:
        yield from (f"grpc {scope}.{enum.name}.{each.name} = {each.number}" for each in enum.value)
    for message in messages:
        name = f"{scope}.{message.name}"
        yield from _describe_types(name, message.nested_type, message.enum_type)
        for field in message.field:
            kind = field.type_name or FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
            repeated = "repeated " * (field.label == field.LABEL_REPEATED)
            oneof = f" in {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
            yield f"grpc {name}.{field.name} = {field.number} {repeated}{kind}{oneof}"


def describe_crd(crd: Mapping[str, Any]) -> Iterator[str]:
    spec = crd["spec"]
    for version in spec["versions"]:
        name = f"{spec['names']['kind']}/{version['name']}"
        yield f"crd {name} is {crd['metadata']['name']} {spec['scope']} served={version['served']}"
        yield from _describe_schema(name, version["schema"]["openAPIV3Schema"])


def _describe_schema(path: str, schema: Mapping[str, Any]) -> Iterator[str]:
    kinds = ("integer", "string") if schema.get("x-kubernetes-int-or-string") else (schema.get("type", "any"),)
    yield from (f"crd {path} {kind}" for kind in kinds)
    yield from (f"crd {path} accepts {value!r}" for value in schema.get("enum", ()))
    if "properties" in schema:
        yield " ".join([f"crd {path}{_REQUIRES}", *sorted(schema.get("required", ()))])
    for name, child in schema.get("properties", {}).items():
        yield from _describe_schema(f"{path}.{name}", child)
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            yield from _describe_schema(f"{path}[]", schema[key])
