"""Every file system request declares its own traits, and the metaserver acts on them."""

import dataclasses
import errno
import pkgutil
from importlib import import_module
from typing import Any, get_args

import msgspec
import pytest

from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver import pressure
from curve_storage.fs.protocol import requests
from curve_storage.fs.protocol.model import ROOT_INO, Slice, SliceObjects
from curve_storage.fs.protocol.requests import codec
from curve_storage.fs.protocol.requests.attributes import SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.directories import Lookup
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import Allocate, Append, Write
from curve_storage.fs.protocol.requests.traits import (
    Changes,
    CommandTraits,
    QueryTraits,
    Sender,
    UnderLease,
    WhenFull,
)
from tests.unit.fs.metaserver.conftest import Replica


def by_name(classes: frozenset[type]) -> list[type]:
    return sorted(classes, key=lambda each: each.__name__)


def example(request: type[msgspec.Struct], **values: object) -> Any:
    """Return a request for the root directory with these values, and with placeholders in its other required fields."""
    for field in msgspec.inspect.type_info(request).fields:
        if field.name in ("ino", "parent"):
            values.setdefault(field.name, ROOT_INO)
        elif field.required:
            values.setdefault(field.name, [1] if isinstance(field.type, msgspec.inspect.ListType) else 0)
    return request(**values)


def slice_field(request: type[msgspec.Struct]) -> str | None:
    """Return the name of the field in which a request carries slices."""
    for field in msgspec.inspect.type_info(request).fields:
        if isinstance(field.type, msgspec.inspect.ListType) and getattr(field.type.item_type, "cls", None) is Slice:
            return field.name
    return None


@pytest.mark.parametrize("base", [BaseCommand[Reply], BaseQuery[Reply], Write, Lookup])
def test_request_without_its_own_traits_cannot_be_defined(base: Any) -> None:
    with pytest.raises(TypeError, match="the request New does not declare its traits"):

        class New(base, tag=999):
            pass


def test_command_cannot_have_the_traits_of_a_query() -> None:
    with pytest.raises(TypeError, match="traits = CommandTraits"):

        class New(BaseCommand[Reply], tag=999):
            traits = Lookup.traits


@pytest.mark.parametrize("kind", [CommandTraits, QueryTraits])
def test_no_trait_has_a_default(kind: type) -> None:
    assert all(field.default is dataclasses.MISSING for field in dataclasses.fields(kind))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"changes": Changes.CONTENT, "sender": Sender.ANY_MOUNT}, "only a writing mount changes files"),
        ({"changes": Changes.NAMES, "under_lease": UnderLease.KEEP_LEASE}, "must not overtake the journal"),
        ({"under_lease": UnderLease.JOURNAL, "sender": Sender.MAINTENANCE}, "only a writing mount has a journal"),
        ({"kernel_caches": True, "sender": Sender.ADMINISTRATOR}, "only a mount has a kernel"),
        ({"when_full": WhenFull.FAIL, "sender": Sender.ADMINISTRATOR}, "only a mount's command fails"),
        ({"when_full": WhenFull.WAIT}, "a mount must not wait"),
    ],
)
def test_contradictory_traits_of_a_command_are_rejected(change: dict[str, Any], reason: str) -> None:
    harmless = dataclasses.replace(Append.traits, changes=Changes.NOTHING)
    with pytest.raises(ValueError, match=reason):
        dataclasses.replace(harmless, **change)


def test_privileged_query_cannot_be_cached() -> None:
    with pytest.raises(ValueError, match="no mount can cache a privileged query"):
        dataclasses.replace(Lookup.traits, privileged=True)


def test_union_that_disagrees_with_the_traits_is_rejected() -> None:
    with pytest.raises(TypeError, match="the union Writes disagrees with the traits of Append, SetAttributes"):
        codec.check_union("Writes", Write | Allocate, lambda traits: traits.changes is Changes.CONTENT)


def test_every_request_is_listed_in_the_codec() -> None:
    """The sets that are derived from the traits contain only the requests that the codec knows."""
    modules = [import_module(f"{requests.__name__}.{each.name}") for each in pkgutil.iter_modules(requests.__path__)]
    classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}
    defined = {each for each in classes if issubclass(each, BaseCommand | BaseQuery)} - {BaseCommand, BaseQuery}
    assert defined == codec.commands_where(lambda _: True) | codec.queries_where(lambda _: True)


def test_every_command_that_changes_content_names_its_file() -> None:
    for command in codec.commands_where(lambda traits: traits.changes is Changes.CONTENT):
        assert "ino" in command.__struct_fields__, command


def test_extended_attribute_can_be_removed_but_not_set_while_the_disk_is_full() -> None:
    assert pressure.when_full(SetXattr(ROOT_INO, b"user.a", None, 1)) is WhenFull.RUN
    assert pressure.when_full(SetXattr(ROOT_INO, b"user.a", b"", 1)) is WhenFull.FAIL


@pytest.mark.parametrize("command", by_name(codec.commands_where(lambda traits: traits.when_full is not WhenFull.RUN)))
def test_quota_directory_of_every_growing_command_can_be_looked_up(replica: Replica, command: type) -> None:
    partition = Partition(replica.machine.kv_store, 1, 0)
    assert pressure.find_exceeding(partition, example(command), 0) is None


@pytest.mark.parametrize("command", [each for each in get_args(codec.Command) if slice_field(each)])
def test_no_command_commits_an_object_that_its_session_has_given_up(replica: Replica, command: type) -> None:
    """The object may have been deleted as an orphan."""

    def commit(object_number: int) -> int:
        added = Slice(0, 4096, objects=SliceObjects(session=1, number=object_number))
        return replica.do(example(command, **{slice_field(command): [added]})).errno

    replica.do(RenewSession(oldest_object=10))
    assert commit(9) == errno.ESTALE
    assert commit(10) != errno.ESTALE
