"""Test that other builds can run in a subprocess and be imported into this process."""

import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage import errors
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2
from tests.support import builds
from tests.support.builds import Build, next_level_build, previous_build, previous_module

pytestmark = pytest.mark.medium


def run(build: Build, script: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", script], env=build.environment, text=True).splitlines()


def test_process_of_the_previous_build_runs_its_own_code() -> None:
    build = previous_build()
    script = "import curve_storage as s, curve_operator as o; print(s.__version__, s.__file__, o.__file__, sep='\\n')"
    version, *files = run(build, script)
    assert version.endswith(build.label)
    assert [Path(each).is_relative_to(build.root) for each in files] == [True, True]


def test_next_level_build_supports_one_more_level(tmp_path: Path) -> None:
    script = "from curve_storage.model.feature_level import LEVEL; print(LEVEL)"
    assert run(next_level_build(tmp_path), script) == [str(LEVEL + 1)]


def test_commit_that_the_history_lacks_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(builds, "PREVIOUS_COMMIT", "1" * 40)
    with pytest.raises(RuntimeError, match=r"previous build, commit 1{40}: .*git fetch --unshallow"):
        previous_build()


def test_previous_build_can_be_imported_alongside_the_current_one() -> None:
    beat = mds_pb2.HeartbeatRequest(chunkserver_id=5, copysets=[mds_pb2.CopysetReport(epoch=3)])
    heard = previous_module("proto.mds_pb2").HeartbeatRequest.FromString(beat.SerializeToString())
    assert type(heard) is not type(beat)
    assert (heard.chunkserver_id, heard.copysets[0].epoch) == (5, 3)
    records = previous_module("mds.state.records")
    assert Path(records.__file__).is_relative_to(previous_build().root)
    assert records.Corruption is errors.Corruption
