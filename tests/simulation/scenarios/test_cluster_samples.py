"""The daemons start from the samples of every version. See "Samples" in docs/development/formats.md if one fails."""

from pathlib import Path

import pytest

from tests.formats import catalog, declarations

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("archive", catalog.list_archives(simulated=True), ids=catalog.name_of)
def test_cluster_of_a_sample_returns_its_data(archive: Path) -> None:
    catalog.SAMPLES[archive.name].check_archive(archive)


@pytest.mark.slow
@pytest.mark.etcd
@pytest.mark.timeout(900)
def test_command_adds_readable_samples_and_changes_none_that_exist(tmp_path: Path) -> None:
    existing = {"Frames.tar.xz": b"older", declarations.FILE: b"layout older <I\n"}
    for name, data in existing.items():
        (tmp_path / name).write_bytes(data)
    assert len(catalog.find_missing(tmp_path)) == len(catalog.SAMPLES) + 1

    catalog.add_missing(tmp_path)

    assert not catalog.find_missing(tmp_path)
    assert all((tmp_path / name).read_bytes().startswith(data) for name, data in existing.items())
    for name in catalog.SAMPLES.keys() - existing.keys():
        catalog.SAMPLES[name].check_archive(tmp_path / name)
