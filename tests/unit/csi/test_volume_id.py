"""Tests for block volume IDs and the paths derived from PV names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_csi.block import volume_id
from curve_csi.block.snapshots import ids
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.model.pool_names import MAX_POOL_NAME_LENGTH, local_pool_name


@given(number=st.integers(min_value=0, max_value=2**64 - 1))
def test_block_volume_id_round_trips_through_string(number: int) -> None:
    made = volume_id.create("c-1", "ssd", number)
    assert volume_id.parse(str(made)) == made
    assert len(str(made)) <= volume_id.MAX_ID_LENGTH


def test_longest_volume_id_fits_csi_limit_of_128_bytes() -> None:
    assert len(str(volume_id.create("c" * 48, "p" * 48, 2**64 - 1))) <= 128


def test_longest_id_of_a_local_volumes_snapshot_fits_and_round_trips() -> None:
    pool = local_pool_name("p" * MAX_POOL_NAME_LENGTH, "n" * 63 + ".example.com")
    made = ids.SnapshotId(volume_id.create("c" * 48, pool, 2**64 - 1), 2**32 - 1)
    assert len(str(made)) <= 128 and ids.parse_snapshot(str(made), "c" * 48) == made


@pytest.mark.parametrize("text", ["nonsense", "1.a.b", "2.a.b.1", "1.a.b.xyz", "1.a.b.", "x" * 500])
def test_malformed_volume_id_raises_not_found(text: str) -> None:
    with pytest.raises(NotFound):
        volume_id.parse(text)


def test_empty_volume_id_raises_invalid_argument() -> None:
    with pytest.raises(InvalidArgument):
        volume_id.parse("")


@pytest.mark.parametrize("word", ["a.b", "", "a/b", "x" * 49])
def test_invalid_id_components_are_rejected(word: str) -> None:
    with pytest.raises(InvalidArgument):
        volume_id.create("cluster", word, 1)


def test_plain_volume_name_is_kept_in_path_and_unsafe_name_is_hashed() -> None:
    assert volume_id.path_for("pvc-12") == "/csi/pvc-12"
    odd = volume_id.path_for("Ünï/../x" * 10)
    assert odd.startswith("/csi/h.") and "/" not in odd[5:]
    assert odd == volume_id.path_for("Ünï/../x" * 10)
    assert volume_id.path_for("a" * 128) != volume_id.path_for("a" * 127)


@pytest.mark.parametrize("name", ["", "x" * 129])
def test_invalid_volume_names_are_rejected(name: str) -> None:
    with pytest.raises(InvalidArgument):
        volume_id.path_for(name)


@given(one=st.text(min_size=1, max_size=128), two=st.text(min_size=1, max_size=128))
def test_different_names_have_different_paths(one: str, two: str) -> None:
    assert (volume_id.path_for(one) == volume_id.path_for(two)) == (one == two)
