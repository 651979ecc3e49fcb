"""Tests for benchmark results: goals, ratios, tables, the history file and comparisons."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from bench import side_by_side
from bench.block import __main__ as block
from bench.block import footprint, stalls
from bench.harness import block_jobs, commits, goals, history, output
from bench.harness.block_jobs import JOBS
from bench.harness.latency_probe import Wait
from bench.peers import ceph, gluster, report


def text(table: Any) -> str:
    console = Console(width=220, record=True, quiet=True)
    with console.capture() as capture:
        console.quiet = False
        console.print(table)
    return capture.get()


RESULTS: dict[str, dict[str, Any]] = {
    "write_4k_qd32": {
        "raw": 40_000.0, "raw_sync": 10_000.0, "fuse": 16_000.0, "nbd": 20_000.0, "ceph": 2_500.0,
        "costs": {"fuse": {"total": 0.041, "busiest thread": 0.012, "checkpoints": 3}},
    },
    "read_4k_qd32": {"raw": 100_000.0, "bare": 50_000.0, "nbd": 39_999.0},
}  # fmt: skip
SHOWN = [job for job in JOBS if job.key in RESULTS]


@pytest.mark.parametrize(("value", "word"), [(0.69, "missed"), (0.7, "met"), (0.9, "aim")])
def test_lower_limit_goal_is_rated_missed_met_or_aim(value: float, word: str) -> None:
    assert goals.verdict(goals.OF_BASELINE, value) == word


@pytest.mark.parametrize(("value", "word"), [(3.01, "missed"), (3.0, "met"), (1.0, "aim")])
def test_upper_limit_goal_is_rated_missed_met_or_aim(value: float, word: str) -> None:
    assert goals.verdict_for_upper_limit(footprint.IDLE_CPU, value) == word


def test_missed_goal_sets_the_exit_status() -> None:
    def finish(seconds: float) -> None:
        wait = Wait(slowest=seconds, standstill=seconds, usual=0.01, requests=100)
        output.exit_if_missed(stalls.table([stalls.Outcome("stop leader", [0.01], [wait], [wait])]))

    finish(1.9)
    with pytest.raises(SystemExit, match="a goal was missed"):
        finish(2.1)


def test_missing_goal_or_value_has_no_result() -> None:
    assert goals.verdict(None, 5) == "" and goals.verdict(goals.FUSE_OF_NBD, None) == ""


def test_write_ratios_use_synchronous_raw_disk_as_baseline() -> None:
    assert history.ratios(RESULTS["write_4k_qd32"]) == {"nbd/raw": 2.0, "fuse/raw": 1.6, "fuse/nbd": 0.8}
    assert history.ratios(RESULTS["read_4k_qd32"]) == {"nbd/raw": 0.4, "nbd/bare": 0.8}
    assert history.ratios({"nbd": 5.0}) == {}


def test_table_shows_ratios_and_cpu_time() -> None:
    lines = text(block.table(RESULTS, SHOWN)).splitlines()
    write = next(line for line in lines if line.startswith("write_4k_qd32"))
    read = next(line for line in lines if line.startswith("read_4k_qd32"))
    assert "200 %" in write and "80 %" in write and write.count("met") == 1 and write.split()[-3:] == ["41", "12", "3"]
    assert "40 %" in read and "80 %" in read


def test_table_rates_both_attachments_by_their_share_of_the_baseline() -> None:
    job = JOBS[0]
    shown = " ".join(text(block.table({job.key: {"bare": 100.0, "nbd": 75.0, "fuse": 60.0}}, [job])).split())
    assert "75 75 % 70 % met 60 60 % missed" in shown


def test_peer_comparison_table_shows_ratios() -> None:
    shown = text(report.table(RESULTS, SHOWN, ["curve", "ceph", "gluster"]))
    write = next(line for line in shown.splitlines() if line.startswith("write_4k_qd32"))
    assert "6.40 ×" in write and "2,500" in write
    assert report.ratio_to_peer(RESULTS["read_4k_qd32"], "ceph") is None
    assert all(system in report.MEANING for system in report.SYSTEMS)
    assert "ceph (ceph version 16)" in report.durability(["ceph"], {"ceph": "ceph version 16"})


def test_peer_system_configs_stay_inside_their_directory(tmp_path: Path) -> None:
    text = ceph.configuration(tmp_path, "11111111-2222", disk=4096)
    assert f"osd data = {tmp_path}/osd$id" in text and "bluestore block size = 4096" in text
    paths = [line.split(" = ")[1] for line in text.splitlines() if " = /" in line]
    assert paths and all(path.startswith(str(tmp_path)) for path in paths)
    text = gluster.configuration(tmp_path)
    assert f"option working-directory {tmp_path}/work" in text and text.endswith("end-volume\n")


def test_fio_arguments_match_target_type() -> None:
    assert block_jobs.target_arguments("rbd", "pool/image")[-2:] == ["--pool=pool", "--rbdname=image"]
    assert block_jobs.target_arguments("file", "/x") == ["--ioengine=libaio", "--direct=1", "--filename=/x"]


def test_history_entry_records_time_and_ratios(tmp_path: Path) -> None:
    line = history.entry({"cores": 2}, {"commit": "abc", "changed": False}, RESULTS, moment=0.0)
    assert line["time"] == "1970-01-01T00:00:00Z"
    assert line["disk"] == {
        "write_4k_qd32 raw": 40_000.0, "write_4k_qd32 raw_sync": 10_000.0, "read_4k_qd32 raw": 100_000.0,
        "read_4k_qd32 bare": 50_000.0,
    }  # fmt: skip
    assert line["ratios"]["write_4k_qd32"] == {"nbd/raw": 2.0, "fuse/raw": 1.6, "fuse/nbd": 0.8}
    assert line["values"]["read_4k_qd32"] == {"nbd": 39_999.0}
    file = tmp_path / "x" / "history.jsonl"
    history.append(file, line)
    history.append(file, {**line, "commit": "def"})
    assert [one["commit"] for one in history.read(file)] == ["abc", "def"]
    with file.open("a") as out:
        out.write("{\n")
    with pytest.raises(ValueError, match=r"history\.jsonl:3: not JSON"):
        history.read(file)
    file.write_text(json.dumps({"version": 99}) + "\n")
    with pytest.raises(ValueError, match="version"):
        history.read(file)


def test_checked_in_history_file_is_valid() -> None:
    for line in history.read(history.HISTORY):
        assert line["commit"] and line["machine"]["cores"] and line["values"]


def test_machine_description_has_cores_memory_kernel_and_cpu_model() -> None:
    found = history.describe_machine()
    assert found["cores"] > 0 and found["memory"] > 0 and found["kernel"]
    assert history.cpu_model("processor\t: 0\nmodel name\t: A CPU: fast\n") == "A CPU: fast"
    assert history.cpu_model("") == ""


def test_compared_checkout_takes_precedence_over_installed_package(tmp_path: Path) -> None:
    package = tmp_path / "storage_daemon" / "curve_storage"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("")
    assert commits.packages_of(str(tmp_path)) == commits.packages_of(str(package.parent)) == package.parent
    commits.verify(package.parent)
    shutil.rmtree(package)
    with pytest.raises(RuntimeError, match="not what would be measured"):
        commits.verify(package.parent)


def test_peak_memory_is_merged_per_process() -> None:
    a = {"chunkserver1": {"rss": 5, "pss": 4}}
    b = {"chunkserver1": {"rss": 4, "pss": 6}, "chunkserver2": {"rss": 1}}
    assert footprint.highest(a, b) == {"chunkserver1": {"rss": 5, "pss": 6}, "chunkserver2": {"rss": 1}}
    assert a == {"chunkserver1": {"rss": 5, "pss": 4}}


@pytest.mark.parametrize(
    ("parse", "arguments"),
    [
        (block.parse_arguments, ["--jobs", "nonsense"]),
        (block.parse_arguments, ["--targets", "tape"]),
        (side_by_side.parse_arguments, ["--rounds", "0"]),
        (side_by_side.parse_arguments, ["--jobs", ""]),
        (footprint.parse_arguments, ["--parts", "soul"]),
    ],
)
def test_invalid_benchmark_arguments_are_usage_errors(
    parse: Any, arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        parse(arguments)
    assert ended.value.code == 2 and "usage:" in capsys.readouterr().err
