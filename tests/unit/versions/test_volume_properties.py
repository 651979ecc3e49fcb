"""Test the validation of volume properties, and that this version refuses one that only a newer version knows."""

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import Corruption, CurveError, FailedPrecondition, InvalidArgument, NewerVersion
from curve_storage.mds.state import records
from curve_storage.model import feature_level, volume_properties
from curve_storage.model.volume_properties import DEFAULT
from curve_storage.snapshotclone.replication import format as replication
from curve_storage.snapshotclone.store import format as backups
from tests.support.volume_properties import without_defaults
from tests.unit.snapshotclone.rig import KEYRING

# What a reader does with stored properties that this version would not write.
stored_properties = pytest.mark.parametrize(
    ("properties", "refusal"),
    [({"futureProperty": 1}, NewerVersion), ({"sectorSize": 1024}, Corruption), ({"sectorSize": "512"}, Corruption)],
)


def test_every_property_survives_its_text_form() -> None:
    properties = without_defaults()
    assert list(properties.to_parameters()) == list(volume_properties.PARAMETERS)
    assert volume_properties.parse(properties.to_parameters()) == properties
    assert volume_properties.parse(DEFAULT.to_all_parameters()) == DEFAULT


def test_defaults_are_neither_stored_nor_sent() -> None:
    assert DEFAULT.to_parameters() == {}
    assert msgspec.json.encode(DEFAULT) == b"{}"


@pytest.mark.parametrize("text", ["", "1024", "0512", " 512", "512.0", "5.12e2", "true"])
def test_invalid_value_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="not a valid value for sectorSize"):
        volume_properties.parse({"sectorSize": text})


def test_unknown_name_in_a_request_is_invalid() -> None:
    with pytest.raises(InvalidArgument, match="'sector_size' is not a property"):
        volume_properties.parse({"sector_size": "512"})


def test_unknown_name_in_a_reply_needs_an_upgrade() -> None:
    with pytest.raises(NewerVersion, match="futureProperty"):
        volume_properties.from_reply({"futureProperty": "1"})


def test_property_needs_its_feature_level_unless_it_has_its_default() -> None:
    too_low = feature_level.OLDEST - 1
    DEFAULT.check_level(too_low, "/v")
    without_defaults().check_level(feature_level.LEVEL, "/v")
    with pytest.raises(FailedPrecondition, match="needs feature level"):
        without_defaults().check_level(too_low, "/v")


@stored_properties
def test_etcd_record_is_refused(properties: dict[str, object], refusal: type[CurveError]) -> None:
    entry = replace(records.EntryRecord(id=20, parent=1, name="v"), properties=properties)
    with pytest.raises(refusal):
        records.decode(entry.key, records.encode(entry))


@stored_properties
def test_backup_is_refused(properties: dict[str, object], refusal: type[CurveError]) -> None:
    header = replace(
        backups.BackupHeader(id="id", name="backup"), properties=msgspec.Raw(msgspec.msgpack.encode(properties))
    )
    stored = backups.encode_index(backups.Index(header), Sealer(KEYRING))
    with pytest.raises(refusal):
        backups.decode_header(stored, header.id, Sealer(KEYRING))


@stored_properties
def test_offer_of_a_replication_is_refused(properties: dict[str, object], refusal: type[CurveError]) -> None:
    site = "0" * 16
    volume = replication.OfferedVolume(
        uid=site,
        key="data",
        description="",
        size=0,
        pool="",
        encrypted=False,
        properties=DEFAULT,
        is_full=True,
        has_changes=False,
    )
    point = replication.PointId(1, site, "0" * 8)
    offer = replication.Offer(point=point, base=None, volumes=(replace(volume, properties=properties),))
    stored = replication.seal(replication.State(id=site, role="primary", term=1, offer=offer), "state", Sealer(KEYRING))
    with pytest.raises(refusal):
        replication.unseal(stored, "state", Sealer(KEYRING), replication.State)
