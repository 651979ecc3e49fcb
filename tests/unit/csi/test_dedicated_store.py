"""Test the choice of the store for a dedicated file system."""

from __future__ import annotations

import pytest

from curve_csi.fs.backend import choose_dedicated_store
from curve_storage.errors import FailedPrecondition
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.proto import filesystems_pb2 as pb


def test_drained_and_cold_stores_are_skipped_unless_the_request_is_repeated() -> None:
    model = pb.Access(filesystem=pb.Filesystem(store="s3://first"), store_options={"region": "a"})
    assert choose_dedicated_store(model) == ("s3://first", {"region": "a"})
    table = StoreTable().with_store("s3://cold", 1).with_store("s3://new").with_drain(0, 1)
    model.filesystem.store_table = table.encode()
    with pytest.raises(FailedPrecondition, match="options"):
        choose_dedicated_store(model)
    model.added_store_options["s3://new"].options["region"] = "b"
    assert choose_dedicated_store(model) == ("s3://new", {"region": "b"})
    assert choose_dedicated_store(model, "s3://first") == ("s3://first", {"region": "a"})
