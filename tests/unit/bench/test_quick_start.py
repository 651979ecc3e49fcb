"""Tests for `bench.quick_start`, which times `make demo`, `make up` and `make test` on two commits."""

from pathlib import Path

import pytest

from bench import quick_start
from bench.harness import output
from bench.quick_start import Checkout, Target
from testkit.testcluster.cluster import KubeCluster

MAKEFILE = """\
warm run clean:
\t@echo $(notdir $(CURDIR))-$@ >> ../calls
\t@touch $(CURVE_CACHE)/used
playground:
\t@echo "[$(CURVE_PLAYGROUND)]" >> ../calls
fail:
\t@false
"""
TARGET = Target("run", ("make", "warm"), ("make", "clean"))


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Checkout]:
    """Create the checkouts `a` and `b`, with a Makefile that logs the targets that run to `tmp_path / "calls"`."""
    monkeypatch.setenv("CURVE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(quick_start, "LOGS", tmp_path)
    # The real check would also find a test cluster that the developer is running on this machine.
    monkeypatch.setattr(KubeCluster, "exists", lambda _: (tmp_path / "cluster").exists())
    for name in ("cache/bin", "cache/box", "cache/wheels", "a", "b"):
        (tmp_path / name).mkdir(parents=True)
    for name in "ab":
        (tmp_path / name / "Makefile").write_text(MAKEFILE)
    return [Checkout(tmp_path / name, tmp_path / f"cache-{name}") for name in "ab"]


def calls(directory: Path) -> list[str]:
    return (directory / "calls").read_text().split()


def test_commits_are_warmed_up_and_then_alternate_with_their_own_caches(pair: list[Checkout], tmp_path: Path) -> None:
    assert len(quick_start.measure(TARGET, pair, 2)) == 2
    assert calls(tmp_path)[::2] == ["a-warm", "b-warm", "a-run", "b-run", "b-run", "a-run"]
    assert calls(tmp_path)[1::2] == [f"{name}-clean" for name in "ababba"]
    assert {entry.name for entry in (tmp_path / "cache-a").iterdir()} == {"bin", "used"}
    assert not (tmp_path / "cache" / "used").exists()


def test_only_the_demo_gets_a_playground(pair: list[Checkout], tmp_path: Path) -> None:
    for name in ("demo", "test"):
        pair[0].time(Target(name, ()), ("make", "playground"), "round1")
    assert calls(tmp_path) == [f"[{tmp_path}/cache-a/playground]", "[]"]


def test_failed_command_is_cleaned_up_and_gives_no_time(pair: list[Checkout], tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="`make fail` or its cleanup failed"):
        pair[0].time(TARGET, ("make", "fail"), "round1")
    assert calls(tmp_path) == ["a-clean"]


def test_nothing_runs_while_a_test_cluster_exists(pair: list[Checkout], tmp_path: Path) -> None:
    (tmp_path / "cluster").touch()
    with pytest.raises(SystemExit, match="a test cluster exists"):
        quick_start.measure(TARGET, pair, 1)
    assert not (tmp_path / "calls").exists()


def test_ratios_are_taken_within_each_round(capsys: pytest.CaptureFixture[str]) -> None:
    output.console(120).print(quick_start.table({"demo": [(10, 20), (20, 10), (40, 60)]}, ["old", "new"]))
    assert "make demo 20.0 s 20.0 s 1.50 0.50 2.00 3" in " ".join(capsys.readouterr().out.split())
