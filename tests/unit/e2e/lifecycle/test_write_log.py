"""Tests that the lifecycle test's checker detects lost writes and stalls."""

import os
import time
from pathlib import Path

import pytest

from e2e.lifecycle import write_log, writer

FIRST = "10.0 found 0 0 \n10.5 acknowledged 1 0.1 0.1\n14.0 acknowledged 2 3.25 3.0\n"


def test_stall_of_crashed_pod_lasts_until_successor_writes() -> None:
    notes = write_log.parse(["50.0 found 3 0 \n51.0 acknowledged 4 0.2 0.1\n52.0 ackn", FIRST])
    assert not write_log.losses(notes), "a write may be there that was not acknowledged any more"
    assert write_log.longest(write_log.waits(notes), 0, 20) == 3.0
    assert write_log.longest(write_log.waits(notes, rounds=True), 0, 20) == 3.25
    assert write_log.longest(write_log.waits(notes), 20, 60) == 37.0


def test_clean_pod_exit_counts_as_move_not_stall() -> None:
    waits = write_log.waits(
        write_log.parse([FIRST + "15.0 ended 2 0 \n", "25.0 found 2 0 \n27.5 acknowledged 3 2.2 2\n"])
    )
    assert (write_log.longest(waits, 20, 60), write_log.longest(waits, 20, 60, moved=True)) == (2.0, 12.5)


def test_missing_writes_and_errors_are_losses() -> None:
    missing, failed = write_log.losses(
        write_log.parse([FIRST + "50.0 found 1 0 \n51.0 failed 0 0 OSError(5, 'I/O')\n"])
    )
    assert "acknowledged write is missing" in missing and "OSError(5, 'I/O')" in failed


@pytest.mark.parametrize("call", ["mkdir", "fsync", "rename", "close"])
def test_blocked_call_counts_towards_stall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    now = [0.0]
    usual = getattr(os, call)

    def slow(*arguments: object) -> None:
        now[0] += 5
        usual(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: now[0])
        patch.setattr(os, call, slow)
        writer.Files(tmp_path, "a").put(1, watch := writer.Stopwatch())
    assert watch.longest == 5


def test_workload_detects_missing_cold_data(tmp_path: Path) -> None:
    writer.verify_cold_ring(writer.Files(tmp_path, "a"), new=True)
    writer.verify_cold_ring(writer.Files(tmp_path, "a"), new=False)
    (tmp_path / "a/0").unlink()
    with pytest.raises(AssertionError, match="slot 0 has record 0"):
        writer.verify_cold_ring(writer.Files(tmp_path, "a"), new=False)


def test_workload_detects_stale_and_corrupt_records(tmp_path: Path) -> None:
    files = writer.Files(tmp_path, "a")
    files.put(1, writer.Stopwatch())
    writer.check(files.get(1), 1, 5)
    writer.check(files.get(7), 7, 5)
    with pytest.raises(AssertionError, match="has record 1, not"):
        writer.check(files.get(1), 1, writer.SLOTS + 1)
    (tmp_path / "a/1").write_bytes((tmp_path / "a/1").read_bytes()[:-1])
    with pytest.raises(AssertionError, match="damaged"):
        files.get(1)
