"""Tests for the test cluster's use of cgroup v1 and v2, on directories that imitate the cgroup file systems."""

from pathlib import Path

import pytest

from curve_storage.errors import FailedPrecondition
from curve_storage.system import mountinfo
from testkit.testcluster.host import cgroups, kernel_modules
from testkit.testcluster.host.launch import enter_cgroup

ALL = "cpuset cpu io memory hugetlb pids"
ENABLE_ALL = "+cpu +cpuset +hugetlb +io +memory +pids"
V1 = [("", "tmpfs", "rw"), *((f"/{name}", "cgroup", f"rw,{name}") for name in cgroups.NEEDED_V1)]
HYBRID = [*V1, ("/unified", "cgroup2", "rw")]
V2 = [("", "cgroup2", "rw,nsdelegate")]


def mount_table(root: Path, entries: list[tuple[str, str, str]]) -> list[mountinfo.Mount]:
    lines = [f"30 21 0:26 / {root}{path} rw - {kind} {kind} {options}" for path, kind, options in entries]
    return mountinfo.parse("\n".join(lines))


def make_group(directory: Path, enabled: str = "", processes: str = "") -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    for file, text in {"controllers": ALL, "subtree_control": enabled, "procs": processes}.items():
        (directory / f"cgroup.{file}").write_text(text)
    return directory


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide the root of a v2 hierarchy in which, as under systemd, only some controllers are enabled."""
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    monkeypatch.setattr(cgroups, "mounts", lambda: mount_table(tmp_path, V2))
    return make_group(tmp_path, enabled="memory pids", processes="1\n")


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        pytest.param(V1, False, id="v1"),
        pytest.param(HYBRID, False, id="hybrid"),
        pytest.param(V2, True, id="v2"),
        pytest.param([*V2, ("/net_cls", "cgroup", "rw,net_cls")], True, id="v2-with-one-v1-hierarchy"),
        pytest.param([*V2, *V1], False, id="v1-mounted-over-v2"),
        pytest.param([], False, id="nothing-mounted"),
    ],
)
def test_version_follows_the_file_system_at_the_root(entries: list[tuple[str, str, str]], expected: bool) -> None:
    assert cgroups.is_v2(mount_table(cgroups.ROOT, entries)) is expected


def test_check_names_missing_v2_controllers(root: Path) -> None:
    cgroups.check()
    (root / "cgroup.controllers").write_text("cpu io pids")
    with pytest.raises(FailedPrecondition, match="v2 controllers: cpuset, memory"):
        cgroups.check()


def test_check_names_missing_v1_controllers(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups, "mounts", lambda: mount_table(root, HYBRID))
    cgroups.check()
    monkeypatch.setattr(cgroups, "mounts", lambda: mount_table(root, [each for each in HYBRID if each[0] != "/pids"]))
    with pytest.raises(FailedPrecondition, match="v1 controllers: pids"):
        cgroups.check()


def test_controllers_are_enabled_in_all_ancestors_but_not_in_the_leaf(root: Path) -> None:
    top = make_group(root / cgroups.TOP)
    node = make_group(top / "node-1")
    cgroups.create("node-1/system")
    enabled = [(group / "cgroup.subtree_control").read_text() for group in (root, top, node)]
    assert enabled == ["+cpu +cpuset +hugetlb +io", ENABLE_ALL, ENABLE_ALL]
    assert list((node / "system").iterdir()) == []


@pytest.mark.parametrize("in_container", [False, True])
def test_processes_leave_the_root_only_in_a_container(root: Path, in_container: bool) -> None:
    if in_container:
        (root / "cgroup.type").write_text("domain")
    cgroups.create("")
    moved = [file.read_text() for file in root.glob(f"{cgroups.CONTAINER_GROUP}/cgroup.procs")]
    assert moved == (["1"] if in_container else [])


def test_refused_controllers_are_reported_with_the_cgroup(root: Path) -> None:
    (root / "cgroup.subtree_control").unlink()
    with pytest.raises(FailedPrecondition, match="cannot create a cgroup") as refused:
        cgroups.create("supervisor")
    assert refused.value.where == str(root)


def test_processes_of_a_node_exclude_other_nodes_and_outer_pid_namespaces(root: Path) -> None:
    make_group(root / cgroups.TOP / "node-1/system", processes="11\n0\n")
    make_group(root / cgroups.TOP / "node-1/kubepods/pod1", processes="12\n")
    make_group(root / cgroups.TOP / "node-2/system", processes="21\n")
    assert cgroups.processes("node-1") == {11, 12}
    assert cgroups.processes() == {11, 12, 21}


@pytest.mark.parametrize(("shares", "weight"), [(2, 1), (1024, 100), (8192, 800), (262144, 10_000)])
def test_weight_keeps_its_ratio_to_the_default_within_the_valid_range(shares: int, weight: int) -> None:
    assert cgroups.weight_of(shares) == weight


def test_cpu_weight_is_written_in_the_units_of_the_version(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cgroups.raise_cpu_weight()
    assert (root / cgroups.TOP / "cpu.weight").read_text() == "1600"
    monkeypatch.setattr(cgroups, "mounts", lambda: mount_table(root, HYBRID))
    (root / "cpu").mkdir()
    cgroups.raise_cpu_weight()
    assert (root / "cpu" / cgroups.TOP / "cpu.shares").read_text() == "16384"


def test_launcher_enters_the_v2_hierarchy(root: Path) -> None:
    group = make_group(root / "cluster/system")
    enter_cgroup("cluster/system", root)
    assert (group / "cgroup.procs").read_text() == "0"


def test_launcher_enters_every_v1_hierarchy_that_has_the_cgroup(tmp_path: Path) -> None:
    groups = [make_group(tmp_path / name / "cluster/system") for name in ("cpu", "memory")]
    make_group(tmp_path / "unified")
    enter_cgroup("cluster/system", tmp_path)
    assert [(group / "cgroup.procs").read_text() for group in groups] == ["0", "0"]


def test_only_modules_with_missing_features_are_loaded(tmp_path: Path) -> None:
    (tmp_path / "filesystems").write_text("nodev\tproc\n\text4\n")
    assert kernel_modules.missing(tmp_path, tmp_path) == ["overlay", "fuse", "loop", "br_netfilter"]
    (tmp_path / "filesystems").write_text("nodev\toverlay\n")
    (tmp_path / "sys/net/bridge").mkdir(parents=True)
    for file in ("fuse", "loop-control", "sys/net/bridge/bridge-nf-call-iptables"):
        (tmp_path / file).touch()
    assert kernel_modules.missing(tmp_path, tmp_path) == []
