"""Tests for showing a daemon's termination message in the status."""

from typing import Any

import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator.model.observed import pod_failure

INFO = '{"event": "started", "level": "info"}\n'
CUT = 'ted", "level": "info"}\n'
LOCKED = "curve-chunkserver: /data: another process has it. Stop that one"


def ended(message: str, code: int = 1, reason: str = "Error") -> list[dict[str, Any]]:
    last = {"terminated": {"exitCode": code, "reason": reason, "message": message}}
    return [{"name": "c", "ready": False, "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": last}]


@pytest.mark.parametrize(
    ("message", "told"),
    [
        ("mkfs: it is busy.\n\tReboot\nto re-read it.", "mkfs: it is busy. Reboot to re-read it."),
        (f"{CUT}{INFO}{LOCKED}\n{INFO}", LOCKED),
        (f"{INFO}curve-mds: mds.yaml: 2 errors\n  a: unknown\n", "curve-mds: mds.yaml: 2 errors a: unknown"),
        (f'{INFO}Traceback:\n  File "a.py", line 1, in f\n    g()\nKeyError: 1\n', "KeyError: 1"),
        (INFO + '{"level":"fatal","msg":"discovery failed","error":"bootstrapped"}', "discovery failed: bootstrapped"),
        (f"{CUT}flag provided but not defined: -x\n", "flag provided but not defined: -x"),
        (CUT + INFO, "container c exited with Error 1"),
        (CUT, "container c exited with Error 1"),
    ],
    ids=["refusal", "complaint", "complaint-of-lines", "traceback", "etcd", "plain", "nothing", "cut"],
)  # fmt: skip
def test_termination_message_is_summarized_for_status(message: str, told: str) -> None:
    assert pod_failure(from_manifest(Pod, {"status": {"containerStatuses": ended(message)}})) == told


def test_killed_container_reports_exit_reason_instead_of_log() -> None:
    pod = {"status": {"containerStatuses": ended("a warning of a library", 137, "OOMKilled")}}
    assert pod_failure(from_manifest(Pod, pod)) == "container c exited with OOMKilled 137"


def test_every_container_falls_back_to_logs_for_termination_message(world: Any) -> None:
    world.settle()
    pods = [item["spec"]["template"]["spec"] for (kind, _), item in world.objects.items() if kind == "StatefulSet"]
    containers = [each for pod in pods for each in (*pod.get("initContainers", ()), *pod["containers"])]
    assert {each.get("terminationMessagePolicy") for each in containers} == {"FallbackToLogsOnError"}
