"""Tests for the division of a disk among several processes, and for the pages that combine theirs."""

import errno
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.block.chunkserver.disk.chunk_file import FILE_SIZE
from curve_storage.block.chunkserver.disk.file_pool import ChunkPool
from curve_storage.block.chunkserver.disk.free_space import FreeSpace
from curve_storage.block.chunkserver.disk.share import Share, divide
from curve_storage.block.chunkserver.processes.endpoint import combine_credentials, combine_metrics
from curve_storage.block.chunkserver.processes.initial_distribution import distribute_chunk_files
from curve_storage.block.chunkserver.processes.supervisor import check_process_count, directory_of
from curve_storage.block.chunkserver.store import ChunkStore
from curve_storage.errors import ConfigError, Corruption
from curve_storage.replica_server.disk import failure_record, identity
from curve_storage.startup.config import parse
from curve_storage.system import headroom
from curve_storage.telemetry.credentials import CredentialReport


def disk(data: Path, size: str | int, processes: int, **more: object) -> ChunkServerConfig:
    files = {"size": size, "sparse": True}
    log = {"max_size": 4 * FILE_SIZE}
    settings = {"data": data, "mds": ["mds:1"], "processes": processes, "chunk_files": files, "log": log, **more}
    return parse(ChunkServerConfig, settings, where="test")


def assign(config: ChunkServerConfig) -> list[Share]:
    return distribute_chunk_files(config, [directory_of(config.data, n) for n in range(1, config.processes + 1)])


def preallocate(config: ChunkServerConfig, sizes: Sequence[Share | None]) -> list[ChunkPool]:
    pools = []
    for number, share in enumerate(sizes, start=1):
        data = directory_of(config.data, number)
        pools.append(pool := ChunkPool(data / "pool", config.chunk_files, print, share=share))
        pool.scan(len(list(data.glob("copysets/*/chunk_*"))))
        while pool.step():
            pass
    return pools


@pytest.mark.parametrize(
    ("used", "expected"),
    [
        ([0, 0, 0, 0], [100, 100, 100, 100]),
        ([50, 60, 40, 55], [100, 100, 100, 100]),
        ([240, 0, 0, 0], [260, 46, 47, 47]),
        ([0, 400, 0, 0], [2, 400, 2, 2]),
    ],
)
def test_shares_are_equal_unless_a_process_stores_too_much(used: list[int], expected: list[int]) -> None:
    assert divide(400, used) == expected


def test_added_processes_take_free_files_from_the_first_and_leave_its_chunks(tmp_path: Path) -> None:
    (pool,) = preallocate(disk(tmp_path, 40 * FILE_SIZE, 1), [None])
    copyset = tmp_path / "copysets" / "1"
    copyset.mkdir(parents=True)
    for number in range(24):
        pool.take(copyset / f"chunk_{number}")
    config = disk(tmp_path, 40 * FILE_SIZE, 4)
    pools = preallocate(config, assign(config))
    assert [each.status().total for each in pools] == [26, 4, 5, 5]
    assert len(list(copyset.iterdir())) == 24


def rebalance(pools: Sequence[ChunkPool]) -> None:
    """Run the housekeeping and the worker of each process, until all have seen the counts of the others."""
    for pool in (*pools, *pools):
        pool.set_layer_bytes(0)
        while pool.step():
            pass


def test_one_process_can_fill_the_disk_and_gives_the_space_back(tmp_path: Path) -> None:
    config = disk(tmp_path, 80 * FILE_SIZE, 4)
    pools = preallocate(config, assign(config))
    chunks: list[Path] = []
    while pools[0].accepts_new_chunk():
        chunks.append(tmp_path / f"chunk_{len(chunks)}")
        pools[0].take(chunks[-1])
        rebalance(pools)
        assert sum(each.status().total for each in pools) == 80
    assert len(chunks) > 45
    assert pools[0].nominal_size == 20
    for chunk in chunks:
        pools[0].recycle(chunk)
    for _ in range(2):
        rebalance(pools)
    assert [each.status().total for each in pools] == [20, 20, 20, 20]


def fill_file_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FreeSpace, "check_margin", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))


def count_files(data: Path) -> int:
    return sum(path.stat().st_size == FILE_SIZE for path in data.rglob("*"))


def test_files_move_between_processes_on_a_full_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = disk(tmp_path, 80 * FILE_SIZE, 4)
    pools = preallocate(config, assign(config))
    fill_file_system(monkeypatch)
    chunks: list[Path] = []
    while pools[0].accepts_new_chunk():
        chunks.append(tmp_path / f"chunk_{len(chunks)}")
        pools[0].take(chunks[-1])
        rebalance(pools)
    assert count_files(tmp_path) == 80
    assert len(chunks) > 45
    for chunk in chunks:
        pools[0].recycle(chunk)
    for _ in range(2):
        rebalance(pools)
    assert [each.free for each in pools] == [20, 20, 20, 20]


@pytest.mark.parametrize("processes", [1, 2, 4])
def test_restart_during_a_handover_keeps_all_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, processes: int
) -> None:
    config = disk(tmp_path, 80 * FILE_SIZE, 2)
    first, second = assign(config)
    pools = preallocate(config, [first, second])
    fill_file_system(monkeypatch)
    second.report_used(60)
    pools[0].set_layer_bytes(0)
    assert count_files(first.spare) == 25
    config = disk(tmp_path, 80 * FILE_SIZE, processes)
    pools = preallocate(config, assign(config) if processes > 1 else [None])
    assert [each.free for each in pools] == {1: [40], 2: [40, 40], 4: [20, 20, 20, 20]}[processes]


def test_files_whose_space_layers_need_are_deleted(tmp_path: Path) -> None:
    config = disk(tmp_path, 80 * FILE_SIZE, 2)
    pools = preallocate(config, assign(config))
    for _ in range(4):
        for pool, layer_files in zip(pools, (50, 0), strict=True):
            pool.set_layer_bytes(layer_files * FILE_SIZE)
            while pool.step():
                pass
    assert count_files(tmp_path) == sum(each.free for each in pools) == 30


async def test_trash_is_emptied_at_once_when_another_process_runs_out(tmp_path: Path) -> None:
    config = disk(tmp_path, 80 * FILE_SIZE, 2)
    pools = preallocate(config, assign(config))
    copysets = Mock(by_group={})
    first = ChunkStore(copysets, pools[0], Mock(), Mock(), Mock())
    for number in range(30):
        pools[0].take(tmp_path / f"removed_{number}")
    await first.housekeeping()
    assert copysets.empty_trash.call_args.kwargs == {"urgent": False}
    while pools[1].accepts_new_chunk():
        pools[1].take(tmp_path / f"chunk_{pools[1].used}")
        rebalance(pools)
    assert pools[0].accepts_new_chunk()
    await first.housekeeping()
    assert copysets.empty_trash.call_args.kwargs == {"urgent": True}


def test_share_follows_the_use_of_a_forked_process(tmp_path: Path) -> None:
    first, second = assign(disk(tmp_path, 80 * FILE_SIZE, 2))
    if (pid := os.fork()) == 0:
        first.report_used(60)
        os._exit(0)
    os.waitpid(pid, 0)
    assert second.files == 15


def shared_disk(data: Path, processes: int) -> ChunkServerConfig:
    """Return a disk of 44 chunk files, less 4 for each further log, on a file system that others use too."""
    (data / "pool").mkdir(exist_ok=True)
    pool_size.store(data / "pool", pool_size.PoolSize("50%", 44, is_shared=True, disk_bytes=1 << 60))
    return disk(data, "50%", processes)


def test_added_processes_keep_the_capacity_of_a_crowded_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    preallocate(shared_disk(tmp_path, 1), [None])
    monkeypatch.setattr(pool_size, "spare_bytes", lambda _root: -1)
    config = shared_disk(tmp_path, 2)
    assert [each.status().total for each in preallocate(config, assign(config))] == [20, 20]


def test_crash_while_processes_are_added_keeps_the_capacity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    preallocate(shared_disk(tmp_path, 1), [None])
    monkeypatch.setattr(pool_size, "spare_bytes", lambda _root: -1)
    config = disk(tmp_path, "50%", 2)
    # The first process has given up its free files, and the second has not created any yet.
    assign(config)
    assert [each.status().total for each in preallocate(config, assign(config))] == [20, 20]


def test_percentage_can_be_changed_during_preallocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    empty = os.statvfs_result((FILE_SIZE, FILE_SIZE, 1000, 1000, 1000, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _path: empty)
    monkeypatch.setattr(headroom, "is_node_disk", lambda _root: False)
    assert assign(disk(tmp_path, "80%", 2))[0].disk.total == 796
    assert assign(disk(tmp_path, "60%", 2))[0].disk.total == 596


def test_processes_of_a_new_disk_divide_what_others_have_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool_size, "spare_bytes", lambda _root: (30 - len(list(tmp_path.rglob("0*")))) * FILE_SIZE)
    planned = pool_size.PoolSize("50%", 44, is_shared=True, disk_bytes=1 << 60)
    monkeypatch.setattr(pool_size, "calculate", lambda *_arguments, **_keywords: planned)
    config = disk(tmp_path, "50%", 2)
    for _start in range(2):
        pools = preallocate(config, assign(config))
        rebalance(pools)
        assert [each.status().total for each in pools] == [15, 15]
        assert pool_size.load(tmp_path / "pool") == replace(planned, files=34)


def test_layers_of_snapshots_count_as_used_space(tmp_path: Path) -> None:
    copyset = tmp_path / "copysets" / "1"
    copyset.mkdir(parents=True)
    (copyset / "layer_1").write_bytes(b"x" * 4 * FILE_SIZE)
    assert [each.files for each in assign(disk(tmp_path, 6 * FILE_SIZE, 2))] == [4, 2]


def test_percentage_counts_the_free_space_once_and_leaves_room_for_each_log(tmp_path: Path) -> None:
    (tmp_path / "pool").mkdir()
    pool_size.store(tmp_path / "pool", pool_size.PoolSize("50%", 44, is_shared=False, disk_bytes=1 << 60))
    config = disk(tmp_path, "50%", 2)
    for _start in range(2):
        assert [each.status().total for each in preallocate(config, assign(config))] == [20, 20]


def test_disk_that_is_too_small_for_its_processes_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot divide the disk among 4 processes"):
        assign(disk(tmp_path, 7 * FILE_SIZE, 4))


def test_process_count_is_not_reduced_while_an_identity_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = disk(tmp_path, "auto", 1)
    second = directory_of(tmp_path, 2)
    identity.load(second)
    # A process that has never registered has no data.
    check_process_count(config)
    for path in second.glob("identity*"):
        path.write_bytes(b"damaged")
    with pytest.raises(Corruption, match="process-2"):
        check_process_count(config)
    monkeypatch.setattr(Path, "read_bytes", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    monkeypatch.setattr(failure_record, "DiskFailureReporter", reporter := Mock())
    with pytest.raises(OSError, match="I/O error"):
        check_process_count(config)
    reporter.return_value.report.assert_called_once()


def test_disk_of_a_local_pool_has_one_process(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="local pool"):
        disk(tmp_path, "auto", 2, pool="fast@node")


def metrics_page(operation: str, value: float) -> bytes:
    registry = CollectorRegistry()
    Counter("curve_bytes", "Bytes", ["operation"], registry=registry).labels(operation).inc(value)
    Histogram("curve_sync_seconds", "Syncs", registry=registry).observe(value)
    for name in ("curve_chunks", "curve_format_ratio", "curve_longest_lag_seconds"):
        Gauge(name, "A gauge", registry=registry).set(value)
    Gauge("curve_scrub_last_completed_timestamp_seconds", "A time", registry=registry).set(value)
    Gauge("curve_build_info", "Always 1", registry=registry).set(1)
    return generate_latest(registry)


def test_metrics_describe_the_disk_as_a_single_process_would() -> None:
    page = combine_metrics([metrics_page("read", 1), metrics_page("a } b", 2), metrics_page("read", 6)])
    families = list(text_string_to_metric_families(page.body.decode()))
    assert len({each.name for each in families}) == len(families)
    values = {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}
    expected = {
        ("curve_bytes_total", "read"): 7,
        ("curve_bytes_total", "a } b"): 2,
        ("curve_sync_seconds_sum",): 9,
        ("curve_sync_seconds_bucket", "2.5"): 2,
        ("curve_chunks",): 9,
        ("curve_format_ratio",): 3,
        ("curve_longest_lag_seconds",): 6,
        ("curve_scrub_last_completed_timestamp_seconds",): 1,
        ("curve_build_info",): 1,
    }
    assert expected.items() <= values.items()


def test_credentials_are_reported_only_when_every_process_uses_them() -> None:
    reports = [CredentialReport(["ca", "new"], ["pem"], "Encrypt", 1), CredentialReport(["ca"], [], "", 2)]
    page = combine_credentials([msgspec.json.encode(each) for each in reports])
    assert msgspec.json.decode(page.body, type=CredentialReport) == CredentialReport(["ca"], [], "", 3)
