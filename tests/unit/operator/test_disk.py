"""Tests for marking, validating and wiping chunkserver directories."""

import fcntl
import json
import os
from pathlib import Path

import pytest

from curve_operator.disk_setup import main
from curve_storage.replica_server.disk import identity


@pytest.fixture(autouse=True)
def termination(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "termination-log"
    path.write_text("")
    monkeypatch.setattr(main, "TERMINATION_LOG", path)
    monkeypatch.setattr(main, "OWNER_FILE", tmp_path / "owner.json")
    main.OWNER_FILE.write_text("{}")
    monkeypatch.setenv("NODE_NAME", "node-7")
    return path


def prepare(folder: Path, cluster: str = "u1", name: str = "", cluster_id: str = "") -> int:
    main.OWNER_FILE.write_text(json.dumps({"name": name, "clusterId": cluster_id}))
    return main.main(["prepare", "--cluster", cluster, "--mount", str(folder)])


def wipe(folder: Path, cluster: str = "u1", cluster_id: str = "") -> int:
    return main.main(["wipe", "--cluster", cluster, "--cluster-id", cluster_id, "--directory", str(folder)])


def register(folder: Path, cluster_id: str) -> None:
    """Write the identity file that a chunkserver creates on its first start."""
    store = folder / "store"
    new = identity.load(store)
    identity.save(store, new.registered_as(7, "secret", cluster_id, where=str(store)))
    (store / "chunk").write_text("data")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    path = tmp_path / "data"
    path.mkdir()
    return path


def test_empty_directory_is_marked_and_accepted_again(folder: Path) -> None:
    (folder / "lost+found").mkdir()
    assert prepare(folder) == 0
    (folder / "store").mkdir()
    assert prepare(folder) == 0
    assert main.read_owners(folder) == {"u1"}


def test_directory_with_foreign_files_is_rejected(folder: Path, termination: Path) -> None:
    (folder / "family-photos").mkdir()
    assert prepare(folder) == 1
    text = termination.read_text()
    assert "family-photos" in text and "node-7" in text and "empty directory" in text
    assert [entry.name for entry in folder.iterdir()] == ["family-photos"]


def test_directory_with_data_and_torn_marker_is_rejected(folder: Path) -> None:
    (folder / main.MARKER).write_text("{")
    (folder / "store").mkdir()
    assert prepare(folder) == 1


@pytest.mark.parametrize("name", [main.MARKER, main.MARKER_COPY])
def test_marker_with_any_flipped_bit_is_repaired_from_its_copy(folder: Path, name: str) -> None:
    assert prepare(folder) == 0
    (folder / "store").mkdir()
    good = (folder / name).read_bytes()
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        (folder / name).write_bytes(corrupted)
        assert prepare(folder) == 0
        assert (folder / name).read_bytes() == good


def test_recreated_cluster_with_same_name_adopts_directory(folder: Path) -> None:
    """A resource with the same namespace and name can exist only if the earlier one is gone."""
    assert prepare(folder, "u1", name="ns/demo") == 0
    (folder / "store").mkdir()
    assert prepare(folder, "u2", name="ns/demo") == 0
    assert main.read_owners(folder) == {"u2"}
    assert (folder / "store").is_dir()


@pytest.mark.parametrize("name", ["", "ns/other"])
def test_directory_of_another_cluster_is_neither_adopted_nor_wiped(folder: Path, termination: Path, name: str) -> None:
    assert prepare(folder, "u1", name="ns/demo") == 0
    register(folder, "c-1")
    assert prepare(folder, "u2", name=name, cluster_id="c-2" if name else "") == 1
    text = termination.read_text()
    assert "belongs to another CurveCluster, ns/demo" in text and "node-7" in text and "spec.storage" in text
    assert main.read_owners(folder) == {"u1"}
    assert wipe(folder, "u2", "c-2") == 0
    assert (folder / "store" / "chunk").read_text() == "data"


def test_marker_of_another_name_is_replaced_when_cluster_id_matches(folder: Path) -> None:
    """The cluster was recreated under another name, and has its metadata back."""
    (folder / main.MARKER).write_text(json.dumps({"cluster": "u1", "name": "ns/old"}))
    register(folder, "c-1")
    assert prepare(folder, "u2", name="ns/demo") == 1, "the MDS has not answered yet: nobody can tell"
    assert prepare(folder, "u2", name="ns/demo", cluster_id="c-1") == 0
    assert main.read_owners(folder) == {"u2"}


def test_missing_marker_is_restored_when_cluster_id_matches(folder: Path) -> None:
    """The directory was emptied under a running pod, and its chunkserver registered again without a marker."""
    register(folder, "c-1")
    assert prepare(folder, name="ns/demo", cluster_id="c-2") == 1
    assert prepare(folder, name="ns/demo", cluster_id="c-1") == 0
    assert main.read_owners(folder) == {"u1"}


@pytest.mark.parametrize(("known", "code"), [("c-2", 0), ("", 1)])
def test_wipe_checks_cluster_id_despite_overwritten_marker(
    folder: Path, termination: Path, capsys: pytest.CaptureFixture[str], known: str, code: int
) -> None:
    """A recreated cluster overwrites the marker. `known` is empty if that cluster never ran."""
    prepare(folder, "u2")
    register(folder, "c-1")
    assert wipe(folder, "u2", known) == code
    assert "has data of cluster c-1" in capsys.readouterr().err + termination.read_text()
    assert (folder / "store" / "chunk").exists()


def test_wipe_empties_a_replaced_directory_without_marker_only_if_it_has_just_our_store(folder: Path) -> None:
    register(folder, "c-1")
    assert wipe(folder) == wipe(folder, cluster_id="c-2") == 0
    (folder / "precious").touch()
    assert wipe(folder, cluster_id="c-1") == 0
    assert (folder / "store" / "chunk").exists()
    (folder / "precious").unlink()
    assert wipe(folder, cluster_id="c-1") == 0
    assert list(folder.iterdir()) == []


def test_wipe_refuses_directory_of_running_chunkserver(folder: Path, termination: Path) -> None:
    prepare(folder)
    register(folder, "c-1")
    held = identity.lock(folder / "store")
    assert wipe(folder, cluster_id="c-1") == 1
    assert "a chunkserver is running on" in termination.read_text()
    assert (folder / "store" / "chunk").exists()
    os.close(held)
    assert wipe(folder, cluster_id="c-1") == 0
    assert list(folder.iterdir()) == []


def test_wipe_refuses_store_with_corrupt_identity(folder: Path, termination: Path) -> None:
    prepare(folder)
    register(folder, "c-1")
    for path in (folder / "store").glob("identity*"):
        path.write_text("{")
    assert wipe(folder, cluster_id="c-1") == 1
    assert "damaged identity" in termination.read_text() and (folder / "store" / "chunk").exists()


def test_wipe_keeps_foreign_subdirectory(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An example is another cluster's etcd directory below the configured path."""
    prepare(folder)
    register(folder, "c-1")
    (folder / "other-demo" / "etcd-a").mkdir(parents=True)
    assert wipe(folder, cluster_id="c-1") == 0
    assert [entry.name for entry in folder.iterdir()] == ["other-demo"]
    assert "other-demo on node-7" in capsys.readouterr().err


def test_interrupted_marking_is_resumed(folder: Path) -> None:
    (folder / f"{main.MARKER}.new").write_text("{")
    assert prepare(folder) == 0


def test_wipe_empties_owned_directory(folder: Path) -> None:
    prepare(folder)
    (folder / "store").mkdir()
    (folder / "store" / "chunk").write_text("x")
    (folder / "link").symlink_to(folder.parent)
    assert wipe(folder) == 0
    assert list(folder.iterdir()) == []
    assert folder.parent.is_dir()
    assert wipe(folder) == 0


@pytest.mark.parametrize("marker", [None, "u2"])
def test_wipe_leaves_foreign_directory_untouched(
    folder: Path, capsys: pytest.CaptureFixture[str], marker: str | None
) -> None:
    if marker:
        (folder / main.MARKER).write_text(json.dumps({"cluster": marker}))
    (folder / "precious").write_text("x")
    assert wipe(folder) == 0
    assert (folder / "precious").exists()
    assert "was not modified" in capsys.readouterr().err


def test_wipe_continues_after_skipping_foreign_directory_and_missing_device(folder: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    (other / "precious").write_text("x")
    prepare(folder)
    command = ["wipe", "--cluster", "u1", "--directory", str(other), "--directory", str(folder)]
    assert main.main([*command, "--device", str(tmp_path / "gone")]) == 0
    assert list(folder.iterdir()) == [] and (other / "precious").exists()


def test_wipe_removes_data_of_stopped_etcd_member(folder: Path) -> None:
    database = folder / main.ETCD_DATABASE
    database.parent.mkdir(parents=True)
    database.write_text("keys")
    command = ["wipe", "--cluster", "u1", "--etcd", str(folder)]
    with database.open() as running:
        # Hold the lock that a running etcd holds on its database.
        fcntl.flock(running, fcntl.LOCK_EX)
        assert main.main(command) == 1 and database.exists()
    assert main.main(command) == 0
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize(
    ("hosts", "gone"),
    [
        (["b-0.demo-etcd.ns.svc", "10.0.0.7"], True),
        (["b-0.demo-etcd.ns.svc.cluster.local"], True),
        (["b-0.demo-etcd.other.svc"], False),
    ],
)
def test_etcd_data_is_wiped_only_if_a_peer_belongs_to_cluster(
    folder: Path, monkeypatch: pytest.MonkeyPatch, hosts: list[str], gone: bool
) -> None:
    monkeypatch.setenv(main.ETCD_SERVICE, "demo-etcd.ns.svc")
    database = folder / main.ETCD_DATABASE
    database.parent.mkdir(parents=True)
    database.write_text("".join(f'{{"id":1,"peerURLs":["https://{host}:2380"]}}' for host in hosts))
    assert main.main(["wipe", "--cluster", "u1", "--etcd", str(folder)]) == 0
    assert (list(folder.iterdir()) == []) == gone


def test_foreign_etcd_directory_listed_as_disk_is_not_wiped(folder: Path) -> None:
    """The /var/lib/etcd directory of a Kubernetes control plane also contains a `member` directory."""
    (folder / "member").mkdir()
    assert prepare(folder) == 1
    assert wipe(folder) == 0
    assert (folder / "member").exists()


def test_missing_device_error_lists_available_devices(tmp_path: Path, termination: Path) -> None:
    code = main.main(["prepare", "--cluster", "u", "--mount", str(tmp_path), "--device", str(tmp_path / "vdz")])
    assert code == 1
    assert "does not exist on node-7; block devices there:" in termination.read_text()


def test_regular_file_is_rejected_as_device(tmp_path: Path, termination: Path) -> None:
    (tmp_path / "file").write_text("x")
    assert main.main(["prepare", "--cluster", "u", "--mount", "/x", "--device", str(tmp_path / "file")]) == 1
    assert "spec.storage.directories" in termination.read_text()
