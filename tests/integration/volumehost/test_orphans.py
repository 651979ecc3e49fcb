"""Test a new data process whose volume host dies while it starts.

Such an orphan may hold the last copy of the FUSE descriptor, or may be long obsolete when it finally runs.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.volumehost.worker import lifecycle
from tests.support.waiting import is_listening

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]


class Orphan:
    """A new data process for volume 1, paused with SIGSTOP before it listens on its control socket."""

    def __init__(self, node: Any) -> None:
        node.create(1, 16 << 20)
        attachment = node.attach(1)
        known = node.data_processes(spares=True)
        # Kill the warm spare first, so that the successor has to be started from scratch.
        for pid in sorted(known, key=lambda pid: pid == attachment.pid):
            os.kill(pid, signal.SIGKILL)
            node.until(lambda pid=pid: pid not in node.data_processes(spares=True), "it has ended")
        (self.pid,) = node.until(lambda: set(node.data_processes()) - set(known), "a successor is started")
        self.signal(signal.SIGSTOP)
        self.control = node.root / "volumes/1/control.2"
        self._node = node

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def wake(self) -> None:
        self.signal(signal.SIGCONT)
        self._node.until(
            lambda: is_listening(self.control) or self.pid not in self._node.data_processes(), "it listens"
        )


def kill_host_and_keeper(node: Any) -> None:
    node.kill_host()
    node.keeper.kill()
    node.keeper.wait()


def assert_readable(node: Any) -> None:
    node.run("dd", f"if={node.healthy(1).device}", "of=/dev/null", "bs=4k", "count=1", "iflag=direct")


def reattach(node: Any) -> pb.Attachment:
    node.call("Detach", pb.DetachRequest(volume_id=1))
    return node.attach(1)


def test_orphaned_data_process_waits_for_late_volume_host(make_node: Callable[..., Any]) -> None:
    orphan = Orphan(node := make_node())
    kill_host_and_keeper(node)
    orphan.wake()
    node.start_keeper()
    time.sleep(lifecycle._ORPHAN_TIMEOUT + 2)
    node.start_host()
    assert_readable(node)


def test_restarted_volume_host_waits_for_starting_orphan(make_node: Callable[..., Any]) -> None:
    orphan = Orphan(node := make_node())
    kill_host_and_keeper(node)
    node.start_keeper()
    node.start_host()
    orphan.wake()
    assert_readable(node)


def test_orphan_is_not_killed_while_descriptor_keeper_is_down(make_node: Callable[..., Any]) -> None:
    orphan = Orphan(node := make_node())
    kill_host_and_keeper(node)
    orphan.wake()
    node.start_keeper()
    orphan.signal(signal.SIGSTOP)
    with ThreadPoolExecutor(1) as threads:
        started = threads.submit(node.start_host)
        node.until(lambda: Path("/proc/net/unix").read_text().count(str(orphan.control)) > 1, "the host asks it")
        node.keeper.kill()
        node.keeper.wait()
        orphan.signal(signal.SIGCONT)
        node.start_keeper()
        started.result()
    assert_readable(node)


def test_obsolete_orphan_does_not_remove_socket_of_later_attachment(make_node: Callable[..., Any]) -> None:
    orphan = Orphan(node := make_node())
    node.kill_host()
    node.start_host()
    node.healthy(1)
    orphan.wake()
    orphan.signal(signal.SIGSTOP)
    reattach(node)
    (upgraded,) = node.call("Upgrade", pb.UpgradeRequest()).upgraded
    node.kill_host()
    orphan.signal(signal.SIGCONT)
    node.until(lambda: orphan.pid not in node.data_processes(), "it has ended")
    node.start_host()
    assert node.data_processes() == [node.healthy(1).pid] == [upgraded.new_pid]


def test_obsolete_orphan_does_not_pass_dead_connection_to_descriptor_keeper(make_node: Callable[..., Any]) -> None:
    orphan = Orphan(node := make_node())
    node.kill_host()
    node.start_host()
    node.healthy(1)
    pid = reattach(node).pid
    orphan.wake()
    kill_host_and_keeper(node)
    node.start_keeper()
    node.start_host()
    assert node.healthy(1).pid == pid
    os.kill(pid, signal.SIGKILL)
    node.until(lambda: node.one(1).pid not in (0, pid), "it is replaced")
    assert_readable(node)
