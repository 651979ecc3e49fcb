"""Test the file that stores the size of a pool of chunk files."""

from dataclasses import asdict
from pathlib import Path

from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.system import mirrored_file


def test_field_of_a_newer_version_is_ignored(tmp_path: Path) -> None:
    size = pool_size.PoolSize("50%", 100, True, 1 << 33)
    (tmp_path / "size").write_bytes(mirrored_file.encode({**asdict(size), "added": 1}))
    assert pool_size.load(tmp_path) == size
