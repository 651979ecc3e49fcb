"""Tests for the calls with which the operator changes an object store's volume."""

from unittest.mock import AsyncMock

import pytest

from curve_operator.controllers.filesystem.actions import CreateVolume
from curve_operator.controllers.filesystem.store_volume_client import apply_volume_call
from curve_storage.errors import PoolFull
from curve_storage.units import GiB


async def test_store_that_does_not_fit_into_its_pool_names_the_setting_for_its_size() -> None:
    mds = AsyncMock()
    mds.namespace.CreateVolume.side_effect = PoolFull("cannot provision 10 GiB", todo="Add chunkservers")
    with pytest.raises(PoolFull, match=r"cannot provision 10 GiB.*objectServer\.size"):
        await apply_volume_call(mds, CreateVolume("shared", 10 * GiB, "default", "the volume does not exist yet"))
