"""Tests for the playground's process tracking, state file and port selection."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import yaml

from curve_storage import errors
from curve_storage.playground import Playground, PlaygroundOptions, cleanup, state
from curve_storage.playground.layout import PlaygroundLayout, choose_ports, needed_ports
from curve_storage.playground.processes import (
    MARK,
    ProcessIdentity,
    find_marked,
    identity,
    is_alive,
    kill,
    send,
    spawn,
    terminate,
    usage,
)
from curve_storage.units import GiB


def sleeper(tmp_path: Path, mark: str, *, stubborn: bool = False) -> ProcessIdentity:
    code = "import signal, time\n"
    if stubborn:
        code += "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    code += "print('ready', flush=True)\ntime.sleep(300)"
    log = tmp_path / f"log-{time.monotonic_ns()}"
    known = spawn([sys.executable, "-c", code], log, {**os.environ, MARK: mark})
    deadline = time.monotonic() + 30
    while b"ready" not in log.read_bytes():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return known


def test_process_is_identified_by_pid_and_start_time(tmp_path: Path) -> None:
    mark = state.new_mark()
    known = sleeper(tmp_path, mark)
    try:
        assert is_alive(known) and identity(known.pid) == known
        assert not is_alive(ProcessIdentity(known.pid, known.started + 1)), "another process with this pid"
        assert not send(ProcessIdentity(known.pid, known.started + 1), signal.SIGKILL) and is_alive(known)
        assert os.getsid(known.pid) == known.pid, "a session of its own"
        seen = usage(known.pid)
        assert seen is not None and seen.memory > 1 << 20
        assert find_marked(mark) == [known] and find_marked(state.new_mark()) == []
    finally:
        assert terminate([known]) == []
    assert not is_alive(known) and find_marked(mark) == []


@pytest.mark.medium
def test_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    mark = state.new_mark()
    stubborn = sleeper(tmp_path, mark, stubborn=True)
    stopped = sleeper(tmp_path, mark)
    os.kill(stopped.pid, signal.SIGSTOP)
    assert terminate([stubborn, stopped], timeout=0.5) == []
    assert not is_alive(stubborn) and not is_alive(stopped)


def test_missing_program_is_reported(tmp_path: Path) -> None:
    with pytest.raises(errors.Unavailable, match="cannot start the program"):
        spawn([str(tmp_path / "none")], tmp_path / "log", dict(os.environ))


def test_playground_state_round_trips_and_rejects_invalid_file(tmp_path: Path) -> None:
    assert state.load(tmp_path) is None
    written = state.PlaygroundState(mark="m", chunkservers=4, ports={"a": 1}, processes={"etcd": (1, 2)})
    state.save(tmp_path, written)
    assert state.load(tmp_path) == written
    assert written.identity("etcd") == ProcessIdentity(1, 2) and written.identity("mds1") is None
    (tmp_path / "state.json").write_text('{"pid": 1}')
    with pytest.raises(errors.FailedPrecondition, match="playground"):
        state.load(tmp_path)


def test_playground_lock_allows_one_command_at_a_time(tmp_path: Path) -> None:
    with state.exclusive(tmp_path), pytest.raises(errors.InUse), state.exclusive(tmp_path):
        pass
    with state.exclusive(tmp_path):
        pass


def test_ports_are_distinct_and_only_taken_ones_are_replaced() -> None:
    known = state.PlaygroundState(chunkservers=5)
    choose_ports(known, replace_taken=True)
    assert set(known.ports) == set(needed_ports(known))
    assert len(set(known.ports.values())) == len(known.ports)
    before = dict(known.ports)
    choose_ports(known, replace_taken=True)
    assert known.ports == before
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", before["mds1.grpc"]))
        taken.listen()
        choose_ports(known, replace_taken=False)
        assert known.ports == before, "those of running processes are kept"
        choose_ports(known, replace_taken=True)
    assert known.ports["mds1.grpc"] != before["mds1.grpc"]
    assert {k: v for k, v in known.ports.items() if k != "mds1.grpc"} == {
        k: v for k, v in before.items() if k != "mds1.grpc"
    }


def test_generated_daemon_configs_are_valid_and_consistent(tmp_path: Path) -> None:
    from curve_storage.block.chunkserver.config import ChunkServerConfig
    from curve_storage.client.config import ClientConfig
    from curve_storage.mds.config import MdsConfig
    from curve_storage.startup.config import load
    from curve_storage.volumehost.config import VolumeHostConfig

    known = state.PlaygroundState(mark="m", disk_size=GiB)
    choose_ports(known, replace_taken=True)
    layout = PlaygroundLayout(tmp_path, known)
    layout.write()
    mds = [load(MdsConfig, tmp_path / "config" / f"mds{n}.yaml", {}) for n in (1, 2, 3)]
    client = load(ClientConfig, tmp_path / "config/client.yaml", {})
    assert client.mds == [m.advertise for m in mds]
    servers = [load(ChunkServerConfig, tmp_path / "config" / f"chunkserver{n}.yaml", {}) for n in (1, 2, 3)]
    assert len({s.zone for s in servers}) == 3 and len({s.data for s in servers}) == 3
    assert all(s.mds == client.mds and s.keyring == mds[0].keyring for s in servers)
    host = load(VolumeHostConfig, tmp_path / "config/volumehost.yaml", {})
    assert host.client is not None and load(ClientConfig, host.client, {}) == client
    key = layout.keyring.read_bytes()
    layout.write()
    assert layout.keyring.read_bytes() == key, "tokens stay good"
    assert yaml.safe_load((tmp_path / "config/mds1.yaml").read_text())["name"] == "mds1"


async def test_changing_existing_playground_layout_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CURVE_ETCD", sys.executable)
    state.save(tmp_path, state.PlaygroundState(mark="m", chunkservers=3, disk_size=GiB))
    playground = Playground(tmp_path)
    with pytest.raises(errors.FailedPrecondition, match="has 3 chunkservers"):
        await playground.up(PlaygroundOptions(chunkservers=4))
    with pytest.raises(errors.FailedPrecondition, match="have 1 GiB"):
        await playground.up(PlaygroundOptions(disk_size=2 * GiB))
    with pytest.raises(errors.NotFound):
        Playground(tmp_path / "elsewhere").layout()


async def test_down_stops_unrecorded_playground_processes(tmp_path: Path) -> None:
    mark = state.new_mark()
    state.save(tmp_path, state.PlaygroundState(mark=mark, volumehost=False))
    stray = sleeper(tmp_path, mark)
    other = sleeper(tmp_path, state.new_mark())
    try:
        assert await Playground(tmp_path).down() == []
        assert not is_alive(stray) and is_alive(other)
    finally:
        terminate([stray, other])
    assert await Playground(tmp_path).down(delete=True) == []
    assert [p.name for p in tmp_path.iterdir() if not p.match("log-*")] == ["lock"]
    assert await Playground(tmp_path / "none").down() == []


def test_cleanup_ignores_unrelated_devices_and_mounts(tmp_path: Path) -> None:
    assert cleanup.loops_under(tmp_path) == [] and cleanup.fuse_mounts(tmp_path) == []
    assert cleanup.clean(tmp_path) == [] and cleanup.unmount_filesystems(tmp_path) == []


def test_zombies_do_not_count_as_alive() -> None:
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"])
    known = identity(child.pid)
    assert known is not None and is_alive(known)
    child.kill()
    deadline = time.monotonic() + 30
    while is_alive(known):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert Path(f"/proc/{child.pid}").exists(), "not collected yet, and yet not alive"
    child.wait()


def test_process_counts_as_alive_until_its_last_thread_exits() -> None:
    """Until then its ports are still bound, so a replacement process could not start."""
    code = "import ctypes, threading, time; threading.Thread(target=time.sleep, args=(300,)).start(); "
    child = subprocess.Popen([sys.executable, "-c", code + "ctypes.CDLL(None).pthread_exit(0)"])
    try:
        known = identity(child.pid)
        deadline = time.monotonic() + 30
        while (used := usage(child.pid)) is not None and used.state != "Z":
            assert time.monotonic() < deadline
            time.sleep(0.01)
        assert known is not None and is_alive(known)
        assert kill([known]) == [] and not is_alive(known)
    finally:
        child.kill()
        child.wait()


@pytest.fixture
async def failed_start(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> errors.Unavailable:
    """Return the error of a playground whose processes exit at once, after they have logged two lines."""

    def start_missing(_self: Playground, layout: PlaygroundLayout) -> list[str]:
        layout.logs.mkdir(exist_ok=True)
        for program in layout.programs().values():
            program.log.write_text("first\nsecond\n")
        return list(layout.programs())

    client = AsyncMock()
    client.admin.GetStatus.side_effect = errors.Unavailable("no MDS answers")
    monkeypatch.setenv("CURVE_ETCD", sys.executable)
    monkeypatch.setattr(Playground, "start_missing", start_missing)
    monkeypatch.setattr("curve_storage.playground.cluster.MdsClient", lambda *_, **__: client)
    options = PlaygroundOptions(chunkservers=1, sparse=True, volumehost=False)
    with pytest.raises(errors.Unavailable) as raised:
        await Playground(tmp_path_factory.mktemp("playground")).up(options)
    return raised.value


async def test_playground_that_fails_to_start_has_a_client_file(failed_start: errors.Unavailable) -> None:
    assert (Path(failed_start.where) / "client.yaml").exists()


async def test_error_of_an_exited_process_quotes_its_log_on_one_line(failed_start: errors.Unavailable) -> None:
    assert failed_start.what.endswith("first | second")
