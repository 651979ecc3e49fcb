"""The present code reads the samples of every version. See "Samples" in docs/development/formats.md if one fails."""

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from curve_storage.proto import mds_pb2
from tests.formats import catalog, declarations, product, records
from tests.support.builds import ROOT

VERSIONS = sorted(catalog.DIRECTORY.iterdir())
REMEDY = 'A frozen format has changed. See "Samples" in docs/development/formats.md.'


@pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)
def test_no_declaration_is_removed_renumbered_or_retyped(version: Path) -> None:
    frozen = (version / declarations.FILE).read_text().splitlines()
    assert not declarations.find_broken(frozen, declarations.collect()), REMEDY


@pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)
def test_every_record_keeps_its_meaning(version: Path) -> None:
    lines = (version / records.FILE).read_text().splitlines()
    assert not {records.find_problem(line, product.definitions()) for line in lines} - {""}, REMEDY


@pytest.mark.parametrize("archive", catalog.list_archives(simulated=False), ids=catalog.name_of)
def test_archive_keeps_its_meaning(archive: Path) -> None:
    catalog.SAMPLES[archive.name].check_archive(archive)


def test_every_binary_layout_belongs_to_a_sample() -> None:
    covered = tuple(f"curve_storage.{module}" for sample in catalog.SAMPLES.values() for module in sample.covers)
    layouts = [name for name, value in product.definitions().items() if isinstance(value, struct.Struct)]
    missing = [name for name in layouts if not name.startswith(covered)]
    assert not missing, "add a Sample in tests/formats, or list the module in NOT_FROZEN if nothing else reads it"
    assert {each.name for each in catalog.DIRECTORY.glob("*/*.tar.xz")} == catalog.SAMPLES.keys(), "run `make samples`"


# ---- The checks accept additions and reject everything else.


@pytest.mark.parametrize("kind", ["metric", "status", "config", "field"])
def test_public_name_can_be_added_but_not_removed_or_renamed(kind: str) -> None:
    lines = (VERSIONS[-1] / declarations.FILE).read_text().splitlines()
    first, *others = frozen = [line for line in lines if line.startswith(f"{kind} ")]
    assert declarations.find_broken(frozen, [*frozen, f"{kind} added"]) == []
    assert declarations.find_broken(frozen, others) == [first]
    assert declarations.find_broken(frozen, [*others, f"{first}_renamed"]) == [first]


FIELDS = [("size", int), ("is_open", bool, False), ("is_shared", bool, False)]


@pytest.mark.parametrize("array_like", [False, True])
@pytest.mark.parametrize(
    ("fields", "tag", "is_compatible"),
    [
        ([*FIELDS, ("added", int, 0)], 1, True),
        ([FIELDS[0], ("required", str), *FIELDS[1:]], 1, False),
        (FIELDS[:2], 1, False),
        ([("size", str), *FIELDS[1:]], 1, False),
        (FIELDS, 2, False),
    ],
    ids=["added", "required", "removed", "retyped", "other tag"],
)
def test_change_of_a_struct(fields: Any, tag: int, is_compatible: bool, array_like: bool) -> None:
    lines = records.describe("File", msgspec.defstruct("File", FIELDS, tag=1, array_like=array_like))
    changed = {"File": msgspec.defstruct("File", fields, tag=tag, array_like=array_like)}
    assert any(records.find_problem(line, changed) for line in lines) != is_compatible


def test_swapped_flags_and_changed_defaults_are_found() -> None:
    def has_problem(fields: Any, **options: bool) -> bool:
        lines = records.describe("File", msgspec.defstruct("File", FIELDS, **options))
        return any(records.find_problem(each, {"File": msgspec.defstruct("File", fields, **options)}) for each in lines)

    assert has_problem([FIELDS[0], FIELDS[2], FIELDS[1]], array_like=True)
    assert has_problem([*FIELDS[:2], ("is_shared", bool, True)], omit_defaults=True)


def test_struct_and_attribute_can_be_renamed_in_the_code(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = list(records.describe("File", msgspec.defstruct("File", FIELDS, array_like=True)))
    renamed = {"Inode": msgspec.defstruct("Inode", [("length", int), *FIELDS[1:]], array_like=True)}
    assert all(records.find_problem(line, renamed) for line in lines)
    monkeypatch.setattr(product, "RENAMED", {"File": "Inode", "Inode.size": "Inode.length"})
    assert not any(records.find_problem(line, renamed) for line in lines)


@pytest.mark.parametrize(
    ("change", "is_compatible"),
    [
        (lambda file, message: message.field.add(name="added", number=999, type="TYPE_BOOL"), True),
        (lambda file, message: message.field.pop(), False),
        (lambda file, message: setattr(message.field[0], "number", 999), False),
        (lambda file, message: setattr(message.field[0], "type", message.field[0].TYPE_SFIXED32), False),
        (lambda file, message: file.service[0].method.pop(), False),
        (lambda file, message: file.enum_type[0].value.pop(), False),
    ],
    ids=["added", "removed", "renumbered", "retyped", "method removed", "value removed"],
)
def test_change_of_a_grpc_definition(change: Callable[..., object], is_compatible: bool) -> None:
    file = FileDescriptorProto.FromString(mds_pb2.DESCRIPTOR.serialized_pb)
    frozen = list(declarations.describe_proto(file))
    change(file, next(each for each in file.message_type if each.name == "VolumeRef"))
    assert bool(declarations.find_broken(frozen, declarations.describe_proto(file))) != is_compatible


@pytest.mark.parametrize(
    ("change", "is_compatible"),
    [
        (lambda spec: spec["properties"].update(added={"type": "string"}), True),
        (lambda spec: spec["required"].pop(), True),
        (lambda spec: spec["required"].append("added"), False),
        (lambda spec: spec["properties"].popitem(), False),
        (lambda spec: spec["properties"]["schedule"].update(type="integer"), False),
    ],
    ids=["added", "optional", "required", "removed", "retyped"],
)
def test_change_of_a_crd(change: Callable[..., object], is_compatible: bool) -> None:
    crd = yaml.load((ROOT / "crds/operator.curve.io_curvesnapshotschedules.yaml").read_text(), yaml.CSafeLoader)
    frozen = list(declarations.describe_crd(crd))
    change(crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"])
    assert bool(declarations.find_broken(frozen, declarations.describe_crd(crd))) != is_compatible
