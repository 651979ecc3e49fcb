"""Tests for progress reports, for waiting while pods make progress, and for the report after a failure."""

import io
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import DeadlineExceeded
from e2e.smoke import diagnosis
from testkit.testcluster import cluster, tools
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import failure
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress, Step


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_estimate_comes_from_the_usual_duration_until_enough_work_is_counted() -> None:
    step = Step("build", began=100, expected=90, total=100, completed=1)
    assert step.status(110) == "about 1:20 left"
    step.completed = 25
    step.detail = "25 packages"
    assert step.status(150) == "about 2:30 left, 25 packages"
    overdue = Step("start", expected=90)
    assert (overdue.fraction(45), overdue.fraction(91), overdue.status(91)) == (0.5, None, "")


def test_bars_are_drawn_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    file = io.StringIO()
    for out in (terminal, file):
        progress = Progress(out, ManualClock())
        with progress.step("outer", expected=599), progress.step("[inner]"):
            pass
        assert "[inner]: done in" in out.getvalue()
    assert "about 9:59 left" in terminal.getvalue()
    assert "\x1b" not in file.getvalue() and len(file.getvalue().splitlines()) == 2


def test_failed_task_is_reported_at_once_and_raised_after_the_others_have_finished() -> None:
    out = io.StringIO()
    finished = []

    def slow() -> None:
        end = time.monotonic() + 30
        while not out.getvalue() and time.monotonic() < end:
            time.sleep(0.001)
        finished.append(out.getvalue())

    with pytest.raises(ZeroDivisionError):
        tools.concurrently(Progress(out), slow, lambda: 1 / 0)
    assert "division by zero" in finished[0]


def pod(name: str, *, ready: bool = False, restarts: int = 0) -> dict[str, Any]:
    container = {
        "name": "main",
        "ready": ready,
        "restartCount": restarts,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"message": "starting\nthe disk is full\n"}},
    }
    return {
        "metadata": {"namespace": "ns", "name": f"{name}-{restarts}", "generateName": name},
        "spec": {"nodeName": "node"},
        "status": {
            "phase": "Running",
            "conditions": [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": str(ready)}],
            "containerStatuses": [container],
        },
    }


def wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pod_at: Callable[[int], Any], extend: bool) -> None:
    """Wait with a timeout of 30 s for something that takes 100 s. `pod_at` returns the only pod at a given time."""
    now = [0]
    clock = SimpleNamespace(monotonic=lambda: now[0], sleep=lambda _: now.__setitem__(0, now[0] + 1))
    monkeypatch.setattr(cluster, "time", clock)
    box = KubeCluster(ClusterPaths(tmp_path, tmp_path), Progress(io.StringIO()))
    monkeypatch.setattr(box, "get", lambda *_: {"items": [pod_at(now[0])]})
    box.wait("start", lambda: now[0] >= 100, 30, extend=extend)


def test_wait_is_extended_while_pods_make_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wait(tmp_path, monkeypatch, lambda now: pod(f"pod{now // 20}"), extend=True)
    with pytest.raises(DeadlineExceeded, match="not within 30 s"):
        wait(tmp_path, monkeypatch, lambda now: pod(f"pod{now // 20}"), extend=False)


def test_restarting_pod_does_not_extend_the_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DeadlineExceeded, match="no progress for 30 s"):
        wait(tmp_path, monkeypatch, lambda now: pod("pod", ready=now % 2 == 0, restarts=now), extend=True)


def test_failure_report_has_the_status_and_only_the_unready_pods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get(kind: str, *_: str) -> dict[str, Any]:
        if kind == "curvefilesystems":
            raise failure(["kubectl"], 1, "no such resource type")
        resource = {"metadata": {"name": "curve"}, "status": {"phase": "Creating", "message": "waiting for etcd"}}
        return {"items": [pod("good", ready=True), pod("bad", restarts=3)] if kind == "pods" else [resource]}

    box = KubeCluster(ClusterPaths(tmp_path, tmp_path))
    monkeypatch.setattr(box, "get", get)
    report = diagnosis.collect(box)
    assert "curve: Creating, waiting for etcd" in report
    assert "cannot be read" in report
    assert "ns/bad-3 is Running; main: CrashLoopBackOff, 3 restarts (the disk is full)" in report
    assert "good" not in report


def test_progress_follows_a_replaced_standard_error(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = io.StringIO(), io.StringIO()
    monkeypatch.setattr("sys.stderr", first)
    progress = Progress()
    first.close()
    monkeypatch.setattr("sys.stderr", second)
    progress.log("cleaning up")
    assert "cleaning up" in second.getvalue()
