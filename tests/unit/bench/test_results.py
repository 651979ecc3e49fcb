"""Tests for benchmark results: goals, ratios, tables and comparisons."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from bench import side_by_side
from bench.block import __main__ as block
from bench.block import footprint, stalls
from bench.harness import block_jobs, commits, goals, output, provenance
from bench.harness.block_jobs import JOBS
from bench.harness.latency_probe import Wait
from bench.peers import ceph, gluster


def text(table: Any) -> str:
    console = Console(width=220, record=True, quiet=True)
    with console.capture() as capture:
        console.quiet = False
        console.print(table)
    return capture.get()


RESULTS: dict[str, dict[str, Any]] = {
    "write_4k_qd32": {
        "raw": 40_000.0, "raw_sync": 10_000.0, "fuse": 16_000.0, "nbd": 20_000.0,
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
    assert block.ratios(RESULTS["write_4k_qd32"]) == {"nbd/raw": 2.0, "fuse/raw": 1.6, "fuse/nbd": 0.8}
    assert block.ratios(RESULTS["read_4k_qd32"]) == {"nbd/raw": 0.4, "nbd/bare": 0.8}
    assert block.ratios({"nbd": 5.0}) == {}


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


def test_peer_system_configs_stay_inside_their_directory(tmp_path: Path) -> None:
    text = ceph.configuration(tmp_path, "11111111-2222")
    assert f"osd data = {tmp_path}/osd$id" in text
    paths = [line.split(" = ")[1] for line in text.splitlines() if " = /" in line]
    assert paths and all(path.startswith(str(tmp_path)) for path in paths)
    text = gluster.configuration(tmp_path)
    assert f"option working-directory {tmp_path}/work" in text and text.endswith("end-volume\n")


def test_fio_arguments_match_target_type() -> None:
    assert block_jobs.target_arguments("rbd", "pool/image")[-2:] == ["--pool=pool", "--rbdname=image"]
    assert block_jobs.target_arguments("file", "/x") == ["--ioengine=libaio", "--direct=1", "--filename=/x"]


def test_machine_description_has_cores_memory_kernel_and_cpu_model() -> None:
    found = provenance.describe_machine()
    assert found.cores > 0 and found.memory_bytes > 0 and found.kernel
    assert provenance.cpu_model("processor\t: 0\nmodel name\t: A CPU: fast\n") == "A CPU: fast"
    assert provenance.cpu_model("") == ""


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
