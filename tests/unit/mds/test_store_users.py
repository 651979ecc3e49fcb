"""Test which file systems a health reason names because of the volume of an object store."""

import pytest

from curve_storage.mds.health_checks.reason import HealthReason, with_store_users
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.objectstore.api import VOLUME_LABEL

STORES = {"a": "curve://first:1", "guest": "curve://first:1", "a.b": "curve://second:1", "c": "curve://third:1"}


@pytest.mark.parametrize(
    ("labels", "affected"),
    [
        ({}, ()),
        ({VOLUME_LABEL: "c"}, ("c",)),
        ({VOLUME_LABEL: "a.2"}, ("a", "guest")),
        ({VOLUME_LABEL: "a.b"}, ("a.b",)),
        ({VOLUME_LABEL: "unknown"}, ("a", "a.b", "c", "guest")),
    ],
)
def test_reason_names_the_users_of_its_volumes(labels: dict[str, str], affected: tuple[str, ...]) -> None:
    tables = Tables()
    tables.entries[7] = EntryRecord(id=7, parent=1, name="volume", labels=labels)
    for number, (name, store) in enumerate(STORES.items(), 1):
        tables.filesystems[number] = FilesystemRecord(id=number, name=name, store=store, prefix=name, partitions=())
    assert with_store_users(tables, HealthReason("files_lost", "why", volume_ids=(7,))).filesystems == affected
