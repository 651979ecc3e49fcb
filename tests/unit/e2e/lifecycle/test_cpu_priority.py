"""Tests for choosing which processes get CPU priority during the lifecycle test."""

from pathlib import Path

import pytest

from e2e.lifecycle.cpu_priority import groups_to_raise, is_on_io_path


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/opt/curve/bin/python /opt/curve/bin/curve-chunkserver --config c.yaml", True),
        ("/opt/curve/bin/python -m curve_storage.volumehost.volume_process --spare 7", True),
        ("etcd --name=curve-etcd-a --data-dir=/var/lib/etcd/member", True),
        ("python3 -c PROGRAM year-a year-b block=/data", True),
        ("/cache/bin/etcd --data-dir=/cache/box/etcd", False),
        ("/opt/curve/bin/python /opt/curve/bin/curve-csi node", False),
        ("/opt/curve-box/bin/kubelet --config=kubelet.json", False),
        ("", False),
    ],
)
def test_only_io_path_processes_get_cpu_priority(command: str, expected: bool) -> None:
    assert is_on_io_path(command.split()) is expected


def test_v2_weights_are_raised_only_below_the_node() -> None:
    pod = Path("node-1/kubepods/burstable/pod1")
    assert groups_to_raise(pod / "main") == [pod / "main", pod, pod.parent, Path("node-1/kubepods")]
    assert groups_to_raise(Path("control-plane")) == []
