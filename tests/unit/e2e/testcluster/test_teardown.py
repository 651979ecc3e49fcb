"""Tests for identifying the test cluster's namespaces, cgroups and loop devices, and for its state file."""

import os
import threading
from pathlib import Path

import pytest

from curve_storage.errors import ConfigError, DeadlineExceeded
from curve_storage.system import mountinfo
from testkit.testcluster import paths
from testkit.testcluster.host import cgroups, loop_devices, network, state, teardown
from testkit.testcluster.host.loop_devices import Loop, living_mounts, mounted_devices, select_orphaned
from testkit.testcluster.host.state import State, StateFile, boot_id, cluster_lock, start_time
from testkit.testcluster.paths import ClusterPaths

MOUNTS = mountinfo.parse("""\
21 1 254:0 / / rw,relatime - ext4 /dev/vda rw
30 21 0:26 / /sys/fs/cgroup rw - tmpfs tmpfs rw
31 30 0:27 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct
32 30 0:28 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd
33 30 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
40 21 0:545 / /mnt rw shared:1 - fuse curve rw
""")
DISK = os.makedev(254, 0)
FUSE = os.makedev(0, 545)
OTHER = os.makedev(0, 77)
VOLUME = "/var/lib/curve/volumehost/volumes/1/mount/volume"


def test_cgroup_hierarchies_are_parsed_from_mountinfo() -> None:
    found = dict(cgroups.hierarchies(MOUNTS))
    assert {"cpu", "cpuacct"} <= found[Path("/sys/fs/cgroup/cpu")]
    assert "systemd" in found[Path("/sys/fs/cgroup/systemd")]
    assert found[Path("/sys/fs/cgroup/unified")] == set()
    assert len(found) == 3


def test_mounted_device_numbers_match_st_dev() -> None:
    assert mounted_devices([MOUNTS]) >= {DISK, FUSE, os.makedev(0, 29)}
    status = os.stat("/")
    own = mounted_devices([mountinfo.mounts()])
    assert status.st_dev in own


def test_loop_device_backed_by_cluster_file_is_owned() -> None:
    mine = Loop(0, DISK, 5, 0, "/x")
    others = Loop(1, DISK, 6, 0, VOLUME)
    assert select_orphaned([mine, others], {(DISK, 5)}, {DISK}, set()) == [mine]


def test_loop_device_on_dead_nodes_file_system_is_owned() -> None:
    loop = Loop(3, FUSE, 2, 0, "/somewhere/volume")
    assert select_orphaned([loop], set(), {DISK}, {DISK, FUSE}) == [loop]
    assert select_orphaned([loop], set(), {DISK, FUSE}, {DISK, FUSE}) == []


def test_orphan_loop_device_is_identified_by_name_and_missing_mount() -> None:
    orphan = Loop(1, FUSE, 2, 0, VOLUME)
    stranger = Loop(2, OTHER, 2, 0, "/tmp/playground/volume")
    assert select_orphaned([orphan, stranger], set(), {DISK}, set()) == [orphan]
    assert select_orphaned([orphan, stranger], set(), {DISK, FUSE}, set()) == [], "a living node has it mounted"


def test_stacked_loop_device_is_detached_first() -> None:
    lower = Loop(4, FUSE, 2, 0, VOLUME)
    upper = Loop(9, OTHER, 7, os.makedev(7, 4), "/var/lib/kubelet/dev/x")
    assert select_orphaned([lower, upper], set(), {DISK, OTHER}, set()) == [upper, lower]


def test_files_are_found_by_inode(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    file = tmp_path / "a/b/disk"
    file.touch()
    status = file.stat()
    assert loop_devices.files_below(tmp_path, {status.st_ino}) == {(status.st_dev, status.st_ino)}
    assert loop_devices.files_below(tmp_path, set()) == set()


def test_namespaces_of_another_test_cluster_are_not_owned() -> None:
    assert network.is_ours(network.NAME)
    assert network.is_ours(f"{network.NAME}-3")
    assert not network.is_ours(f"{network.NAME}-dev")
    assert not network.is_ours(f"{network.NAME}-dev-3")
    assert not network.is_ours(f"{network.NAME}x")


def test_test_cluster_name_is_validated() -> None:
    assert paths.validate_cluster_name("curve-box-dev") == "curve-box-dev"
    for wrong in ("box", "curve-box-1", "curve-box-../x", ""):
        with pytest.raises(ConfigError, match="CURVE_BOX_NAME"):
            paths.validate_cluster_name(wrong)


def test_state_file_round_trips(tmp_path: Path) -> None:
    file = StateFile(tmp_path / "run/state.json")
    assert file.load() is None
    written = State(cache="/c", boot=boot_id(), supervisor=(1, 2), sysctls={"a/b": ["1", "2"]})
    file.save(written)
    assert file.load() == written
    assert file.update(phase="up").phase == "up"
    file.remove()
    assert file.load() is None


def test_reused_pid_is_not_mistaken_for_supervisor() -> None:
    me = os.getpid()
    started = start_time(os.getpid())
    assert started is not None
    assert State("/c", boot_id(), supervisor=(me, started)).supervisor_pid() == me
    assert State("/c", boot_id(), supervisor=(me, started - 1)).supervisor_pid() is None
    assert State("/c", "another boot", supervisor=(me, started)).supervisor_pid() is None
    assert State("/c", boot_id()).supervisor_pid() is None


def test_cluster_lock_allows_one_command_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "NAME", f"curve-box-unit-{os.getpid()}")
    with cluster_lock(), pytest.raises(DeadlineExceeded, match="another command"), cluster_lock(timeout=0.0):
        pass
    reached = threading.Event()

    def second() -> None:
        with cluster_lock():
            reached.set()

    with cluster_lock():
        thread = threading.Thread(target=second)
        thread.start()
        assert not reached.wait(0.3)
    thread.join(30)
    assert reached.is_set()


def test_sysctls_are_restored_unless_changed_by_someone_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(teardown, "SYSCTLS", tmp_path)
    (tmp_path / "mine").write_text("1024\n")
    (tmp_path / "theirs").write_text("4096\n")
    teardown.restore_sysctls({"mine": ["128", "1024"], "theirs": ["128", "1024"]})
    assert (tmp_path / "mine").read_text() == "128"
    assert (tmp_path / "theirs").read_text() == "4096\n"


def test_removing_cluster_data_keeps_logs(tmp_path: Path) -> None:
    where = ClusterPaths(tmp_path).cluster_dir
    (where / "logs").mkdir(parents=True)
    (where / "curve-box-1/upper").mkdir(parents=True)
    (where / "kubeconfig").touch()
    teardown.remove_data(where)
    assert [entry.name for entry in where.iterdir()] == ["logs"]


def test_loop_on_dead_file_system_is_selected_only_if_just_the_stopped_nodes_had_it_mounted() -> None:
    loop = Loop(3, 0, 0, 0, "/volume")
    itself = os.makedev(loop_devices.LOOP_MAJOR, 3)
    assert select_orphaned([loop], set(), {DISK}, {DISK, itself}) == [loop]
    assert select_orphaned([loop], set(), {DISK, itself}, {DISK, itself}) == []
    assert select_orphaned([loop], set(), {DISK}, {DISK}) == []


def test_root_file_system_counts_as_mounted() -> None:
    """The first process of this mount namespace may have another root directory, and then does not see it."""
    assert os.stat("/").st_dev in mounted_devices(living_mounts())
