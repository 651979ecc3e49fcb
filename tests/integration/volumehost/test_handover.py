"""Test the handover of volumes between two volume hosts on a node, as during a pod replacement."""

import contextlib
import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import CurveError
from curve_storage.proto import volumehost_pb2 as pb

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]
Host = subprocess.Popen[bytes]


class Pods:
    """The volume hosts of one node, with a volume under a verifying fio workload."""

    def __init__(self, node: Any, directory: Path, hand_over: float = 60.0) -> None:
        self.node = node
        node.contain_host()
        node.start_keeper()
        self.first = self.start(hand_over)
        self.await_ready(self.first)
        node.create(1, 256 << 20)
        node.format_and_mount(node.attach(1).device, directory / "fs")
        self.fio = node.fio(directory / "fs", 600)

    def start(self, hand_over: float = 60.0, devices: Path | None = None, **changed: Any) -> Host:
        node = self.node
        config = node.config.with_suffix(f".{len(node.background)}")
        config.write_text(json.dumps({**json.loads(node.config.read_text()), "hand_over": hand_over, **changed}))
        node.host = node.spawn_host(config, devices)
        node.background.append(node.host)
        host: Host = node.host
        return host

    def readiness(self, host: Host) -> str:
        """Return why the volume host is not ready, or "" if it is."""
        self.node.host = host
        try:
            (address,) = self.node.http_addresses()
            urllib.request.urlopen(f"http://{address}/readyz", timeout=10).close()
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.read().decode()
        except OSError, ValueError:
            return "it does not listen"
        return ""

    def await_ready(self, host: Host) -> None:
        self.node.until(lambda: not self.readiness(host), "the host is ready")

    def served_by(self, host: Host) -> pb.Attachment:
        def found() -> pb.Attachment | None:
            with contextlib.suppress(CurveError, OSError):
                one: pb.Attachment = self.node.one(1)
                parent = int(Path(f"/proc/{one.pid}/stat").read_text().rpartition(")")[2].split()[1])
                return one if one.health == pb.HEALTH_HEALTHY and parent == host.pid else None
            return None

        served: pb.Attachment = self.node.until(found, "a child of this host serves the volume")
        return served

    def finish(self) -> None:
        assert self.fio.poll() is None, f"the verification by fio has failed: {self.fio.communicate()}"
        self.fio.send_signal(signal.SIGINT)
        out, _ = self.fio.communicate(timeout=60)
        assert json.loads(out[out.index("{") :])["jobs"][0]["error"] == 0


def test_volumes_are_handed_over_on_rollout_pod_deletion_and_rollback(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    pods = Pods(make_node(start=False), tmp_path)
    second = pods.start()
    pods.await_ready(second)
    pods.served_by(second)
    assert not pods.readiness(pods.first), "Kubernetes would end a pod that is not ready, before its successor is"
    pods.first.terminate()
    assert pods.first.wait(20) == 0

    # Simulate a deleted pod, whose replacement starts only after the SIGTERM.
    second.terminate()
    third = pods.start()
    pods.served_by(third)
    assert second.wait(20) == 0

    fourth = pods.start()
    pods.served_by(fourth)
    # Simulate a rollback while the third volume host is still running.
    fourth.terminate()
    assert pods.served_by(third).takeovers == 0
    assert fourth.wait(20) == 0
    pods.finish()


def test_broken_new_volume_host_stays_unready_and_old_one_keeps_serving(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    pods = Pods(make_node(start=False), tmp_path)
    before = pods.served_by(pods.first)
    broken = pods.start(devices=tmp_path / "nothing", open_timeout=3.0)
    pods.node.until(
        lambda: "live upgrade of a data process failed" in (pods.node.logs / "main.log").read_text(), "it has tried"
    )
    assert "1 data process(es) of the previous volume host" in pods.readiness(broken)
    assert pods.served_by(pods.first).pid == before.pid
    broken.kill()
    # The data process is replaced only if the first volume host has become active again.
    os.kill(before.pid, signal.SIGKILL)
    pods.node.until(lambda: pods.served_by(pods.first).pid != before.pid, "the first host acts again")
    pods.finish()


def test_new_volume_host_reports_ready_if_old_one_does_not_hand_over(
    make_node: Callable[..., Any], tmp_path: Path
) -> None:
    """The first host allows no handover, and Kubernetes terminates the old pod only once the new one is ready."""
    pods = Pods(make_node(start=False), tmp_path, hand_over=0.0)
    before = pods.served_by(pods.first)
    second = pods.start(hand_over=1.0)
    pods.await_ready(second)
    assert pods.served_by(pods.first).pid == before.pid
    pods.first.terminate()
    os.kill(before.pid, signal.SIGKILL)
    pods.served_by(second)
    second.terminate()
    assert second.wait(20) == 0, "nobody came: it waits no longer than it was told"
    pods.finish()
