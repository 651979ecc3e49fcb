"""Tests for deciding whether to abort a FUSE connection and for identifying it."""

import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from curve_storage.block.attach.loop import LoopDevice
from curve_storage.system.mountinfo import parse
from curve_storage.volumehost import fuse_abort
from curve_storage.volumehost.state import Backend, Phase, VolumeState
from curve_storage.volumehost.supervisor.process_handle import find_listener_pid, is_exiting

STATE = VolumeState(7, "/a", 3, Backend.LOOP, False, Phase.ATTACHED, loop_number=1, loop_sequence=9, connection=41)
DEVICE = LoopDevice(1, "/n/volumes/7/mount/volume", 9)
MOUNTED = parse("91 67 0:55 / /n/volumes/7/mount rw - fuse.curve curve:7 rw")[0]


@pytest.mark.parametrize("phase", [None, *Phase])
@pytest.mark.parametrize("kept", [False, True])
def test_served_connection_is_never_aborted(phase: Phase | None, kept: bool) -> None:
    assert not fuse_abort.is_abandoned(phase, kept=kept, served=True)


def test_attached_volume_with_kept_descriptor_is_not_aborted() -> None:
    assert not fuse_abort.is_abandoned(Phase.ATTACHED, kept=True, served=False)
    assert fuse_abort.is_abandoned(Phase.ATTACHED, kept=False, served=False), "no successor can have the descriptor"
    for phase in (None, Phase.ATTACHING, Phase.DETACHING):
        assert fuse_abort.is_abandoned(phase, kept=True, served=False)


def test_connection_is_aborted_for_detaching_volume_but_not_for_attached_one(monkeypatch: pytest.MonkeyPatch) -> None:
    aborted: list[int] = []
    monkeypatch.setattr(fuse_abort, "abort", aborted.append)
    fuse_abort.abort_if_abandoned(STATE, MOUNTED, DEVICE, kept=True)
    assert aborted == []
    fuse_abort.abort_if_abandoned(replace(STATE, phase=Phase.DETACHING), MOUNTED, DEVICE, kept=True)
    assert aborted == [55]


def test_connection_id_is_returned_only_when_certain() -> None:
    assert fuse_abort.find_connection(STATE, MOUNTED, DEVICE) == 55, "what is mounted now"
    assert fuse_abort.find_connection(STATE, None, DEVICE) == 41, "kept by the loop device"
    assert fuse_abort.find_connection(STATE, None, None) is None, "the number may be another's by now"
    assert fuse_abort.find_connection(replace(STATE, connection=0), None, DEVICE) is None
    other = parse("91 67 0:55 / /n/volumes/7/mount rw - fuse.sshfs somebody rw")[0]
    assert fuse_abort.find_connection(None, other, None) is None


def test_exiting_process_is_detected_from_proc_stat() -> None:
    line = "12112 (curve-vol) 1) {} 1 1 1 0 -1 {} 1"
    assert is_exiting(line.format("Z", 0x40040C)) and is_exiting(line.format("D", 0x4))
    assert not is_exiting(line.format("S", 0x400100)) and not is_exiting(line.format("T", 0x400000))
    assert not is_exiting(Path("/proc/self/stat").read_text())


def test_listener_returns_pid_of_socket_owner(tmp_path: Path) -> None:
    path = tmp_path / "control.1"
    assert find_listener_pid(path) is None
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(str(path))
        server.listen(1)
        assert find_listener_pid(path) == os.getpid()
        # Nothing accepts connections, so repeated lookups fill the socket's backlog.
        while (found := find_listener_pid(path)) == os.getpid():
            pass
        assert found == 0, "full, so there is somebody"
    assert find_listener_pid(path) is None
