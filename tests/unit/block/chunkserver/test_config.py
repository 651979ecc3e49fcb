"""The configuration file of a chunkserver."""

from pathlib import Path

import pytest
import yaml

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import ConfigError
from curve_storage.startup.config import load
from curve_storage.units import MiB
from curve_storage.wire.messages import DEFAULT_MAX_META, MAX_PAYLOAD, MessageType


def test_configuration(tmp_path: Path) -> None:
    path = tmp_path / "chunkserver.yaml"
    path.write_text(
        yaml.safe_dump(
            {"data": "/disk", "mds": ["a:6700"], "chunk_files": {"size": "75%"}, "log": {"segment_size": "9Mi"}}
        )
    )
    config = load(ChunkServerConfig, path, {"CURVE_LISTEN": "127.0.0.1:1"})
    assert config.chunk_files.size == "75%"
    assert (config.log.segment_size, config.listen) == (9 * MiB, "127.0.0.1:1")
    for wrong in (
        {"data": "/disk", "mds": []},
        {"data": "/disk", "mds": ["a:1"], "colour": "blue"},
        {"data": "/disk", "mds": ["a:1"], "chunk_files": {"size": "much"}},
        {"data": "/disk", "mds": ["a:1"], "log": {"segment_size": "8Xi"}},
    ):
        path.write_text(yaml.safe_dump(wrong))
        with pytest.raises(ConfigError, match=r"chunkserver\.yaml"):
            load(ChunkServerConfig, path, {})


def test_variable_for_a_key_in_a_section_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "chunkserver.yaml"
    path.write_text(yaml.safe_dump({"data": "/disk", "mds": ["a:1"]}))
    with pytest.raises(ConfigError, match="CURVE_LOG__SEGMENT_SIZE") as caught:
        load(ChunkServerConfig, path, {"CURVE_LOG__SEGMENT_SIZE": "16Mi"})
    assert f"set log.segment_size in {path}" in caught.value.todo
    # Kubernetes adds variables for every Service, here for one called `curve-a--b`.
    load(ChunkServerConfig, path, {"CURVE_A__B_PORT": "tcp://10.0.0.1:80", "LOG__SEGMENT_SIZE": "16Mi"})


def test_log_segments_that_cannot_hold_the_longest_write_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "chunkserver.yaml"

    def segment_size(size: str) -> int:
        path.write_text(yaml.safe_dump({"data": "/disk", "mds": ["a:1"], "log": {"segment_size": size}}))
        return load(ChunkServerConfig, path, {}).log.segment_size

    for size in ("1Mi", "8Mi", "8316Ki"):
        with pytest.raises(ConfigError, match=r"segment_size.*at least 8320Ki.*half a segment.* a write of 4 MiB"):
            segment_size(size)
    with pytest.raises(ConfigError, match=r"segment_size.*at most 4Gi"):
        segment_size("5Gi")
    log = SharedLog(RealDisk(tmp_path / "log"), LogConfig(segment_size=segment_size("8320Ki")))
    assert log.max_entry >= MAX_PAYLOAD[MessageType.CHUNK_WRITE] + DEFAULT_MAX_META
