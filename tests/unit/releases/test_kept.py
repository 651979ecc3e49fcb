"""Test that archived releases can run in a subprocess and be imported into this process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from curve_storage import errors
from curve_storage.proto import mds_pb2
from tests.releases.kept import package, releases, source


@pytest.mark.parametrize("release", releases())
def test_process_of_an_earlier_release_runs_its_own_code(release: str) -> None:
    found = subprocess.run(
        [sys.executable, "-c", "import curve_storage.mds.daemon as daemon; print(daemon.__file__)"],
        env=os.environ | {"PYTHONPATH": str(source(release))}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert found.stdout.startswith(str(source(release)))


def test_earlier_release_can_be_imported_alongside_the_current_one() -> None:
    old = package("0.1.0", "proto.mds_pb2")
    beat = mds_pb2.HeartbeatRequest(chunkserver_id=5, copysets=[mds_pb2.CopysetReport(epoch=3)])
    heard = old.HeartbeatRequest.FromString(beat.SerializeToString())
    assert type(heard) is not type(beat)
    assert (heard.chunkserver_id, heard.copysets[0].epoch) == (5, 3)
    copyset = package("0.1.0", "chunkserver.copyset")
    assert copyset.__name__ == "curve_storage_0_1_0.chunkserver.copyset"
    assert copyset.Corruption is errors.Corruption
    assert copyset.Copyset.__module__ == copyset.__name__
