"""Test the file system's CSI driver as a separate process, calling it as the sidecars and the kubelet do."""

import errno
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.maintenance import trash
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.snapshots import capture
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.system import mountinfo
from curve_storage.units import MiB
from tests.integration.fs.cluster import TIMEOUT, FsPlayground, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(900)]
Mode = csi.VolumeCapability.AccessMode
Code = grpc.StatusCode
FILESYSTEM = "claims"


def capability(mode: int = Mode.MULTI_NODE_MULTI_WRITER, **mount: Any) -> csi.VolumeCapability:
    return csi.VolumeCapability(access_mode={"mode": mode}, mount=mount)


@contextmanager
def refused(code: grpc.StatusCode, words: str) -> Iterator[None]:
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert caught.value.code() == code and words in caught.value.details()


def completed(method: Any, request: Any) -> Any:
    """Repeat a call while its work is in progress, as the sidecars do, and return the reply."""

    def attempt() -> Any:
        call = method.future(request, timeout=TIMEOUT)
        return None if call.code() == Code.ABORTED else call.result()

    return until(attempt)


class Driver:
    """The CSI driver process. It has its own mount namespace, as in a pod, so tests see only propagated mounts."""

    def __init__(self, files: FsPlayground, node_name: str = "node") -> None:
        self.files = files
        self.node_name = node_name
        self.folder = files.folder / f"csi-{node_name}"
        self.socket = self.folder / "csi.sock"
        self.log = self.folder / "driver.log"

    def start(self) -> None:
        layout = self.files.playground.layout()
        self.socket.unlink(missing_ok=True)
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [
                    "unshare", "--mount", "--propagation=unchanged", sys.executable, "-m", "curve_csi", "all",
                    "--kind=fs", f"--endpoint=unix://{self.socket}", f"--client={layout.client_file}",
                    f"--node-id={self.node_name}",
                    f"--volumehost={layout.host_socket}", f"--mounts-dir={self.folder}/filesystems",
                ],
                stdout=log, stderr=subprocess.STDOUT,
            )  # fmt: skip
        until(lambda: self.socket.exists() or self.process.poll() is not None)
        self._channel = grpc.insecure_channel(f"unix:{self.socket}")
        grpc.channel_ready_future(self._channel).result(TIMEOUT)
        self.controller, self.node = csi_pb2_grpc.ControllerStub(self._channel), csi_pb2_grpc.NodeStub(self._channel)

    def kill(self) -> None:
        self._channel.close()
        self.process.kill()
        self.process.wait()

    def create(self, name: str, size: int = 4 * MiB, source: str = "", **parameters: str) -> str:
        """Create a volume, optionally from the snapshot or volume with the ID `source`."""
        content = {"snapshot": {"snapshot_id": source}} if "@" in source else {"volume": {"volume_id": source}}
        request = csi.CreateVolumeRequest(
            name=name, capacity_range={"required_bytes": size}, volume_capabilities=[capability()],
            parameters={"filesystem": FILESYSTEM, **parameters}, volume_content_source=content if source else None,
        )  # fmt: skip
        return str(completed(self.controller.CreateVolume, request).volume.volume_id)

    def snapshot(self, name: str, volume: str) -> str:
        request = csi.CreateSnapshotRequest(name=name, source_volume_id=volume)
        return str(completed(self.controller.CreateSnapshot, request).snapshot.snapshot_id)

    def delete_snapshot(self, snapshot: str) -> None:
        self.controller.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=snapshot), timeout=TIMEOUT)

    def purge(self, *filesystems: str) -> None:
        """Empty the trash of these file systems."""

        async def purge(cluster: Cluster) -> None:
            for name in filesystems:
                async with lifecycle.admin_access(cluster, name) as (_, metadata):
                    await trash.purge(metadata, await trash.list_items(metadata))

        self.files.on_cluster(purge)

    @contextmanager
    def published(self, volume: str, how: csi.VolumeCapability | None = None) -> Iterator[Path]:
        target = self.publish(volume, volume.replace("/", "-"), how)
        try:
            yield target
        finally:
            self.unpublish(volume, target)

    def delete(self, volume: str) -> None:
        self.controller.DeleteVolume(csi.DeleteVolumeRequest(volume_id=volume), timeout=TIMEOUT)

    def publish(self, volume: str, pod: str, how: csi.VolumeCapability | None = None, readonly: bool = False) -> Path:
        target = self.folder / "pods" / pod
        request = csi.NodePublishVolumeRequest(
            volume_id=volume, target_path=str(target), volume_capability=how or capability(), readonly=readonly
        )
        self.node.NodePublishVolume(request, timeout=TIMEOUT)
        return target

    def unpublish(self, volume: str, *targets: Path) -> None:
        for target in targets:
            request = csi.NodeUnpublishVolumeRequest(volume_id=volume, target_path=str(target))
            self.node.NodeUnpublishVolume(request, timeout=TIMEOUT)
            assert target.name not in os.listdir(target.parent)

    def stats(self, volume: str, target: Path) -> csi.NodeGetVolumeStatsResponse:
        request = csi.NodeGetVolumeStatsRequest(volume_id=volume, volume_path=str(target))
        return self.node.NodeGetVolumeStats(request, timeout=TIMEOUT)

    def served(self) -> list[pb.Mount]:
        found = self.files.host("ListMounts", pb.ListRequest()).mounts
        return [one for one in found if one.path.startswith(str(self.folder))]

    def filesystems(self) -> dict[str, filesystems_pb2.Filesystem]:
        reply = self.files.on_cluster(lambda cluster: cluster.mds.filesystems.List(filesystems_pb2.ListRequest()))
        return {one.name: one for one in reply.filesystems}

    def nothing_is_mounted(self) -> None:
        """Assert that the kernel has no mounts left, then wait until the volume host and the MDS list none."""
        assert not [one.target for one in mountinfo.mounts() if self.folder in one.target.parents]
        until(lambda: not self.served() and not self.filesystems()[FILESYSTEM].mounts)


@contextmanager
def running(made: Driver) -> Iterator[Driver]:
    (made.folder / "pods").mkdir(parents=True)
    subprocess.run(["mount", "--bind", "--make-shared", made.folder, made.folder], check=True)
    made.start()
    try:
        yield made
    finally:
        made.kill()
        print(made.log.read_text(errors="replace")[-6000:])
        subprocess.run(["umount", "--lazy", made.folder], check=True)
    until(lambda: not made.served())


@pytest.fixture(scope="module")
def driver(files: FsPlayground) -> Iterator[Driver]:
    files.on_cluster(lambda cluster: lifecycle.create(cluster, FILESYSTEM, store="", options={}))
    with running(Driver(files)) as made:
        yield made
    files.on_cluster(lambda cluster: lifecycle.delete(cluster, FILESYSTEM, with_snapshots=True))


@pytest.mark.slow
def test_csi_sanity_suite_passes(driver: Driver) -> None:
    cache = os.environ.get("CURVE_CACHE") or Path.home() / ".cache" / "curve"
    program = os.environ.get("CSI_SANITY") or shutil.which("csi-sanity") or f"{cache}/bin/csi-sanity"
    parameters = driver.folder / "parameters.yaml"
    parameters.write_text(f"filesystem: {FILESYSTEM}\n")
    done = subprocess.run(
        [
            program, f"--csi.endpoint=unix://{driver.socket}", f"--csi.mountdir={driver.folder}/mount",
            f"--csi.stagingdir={driver.folder}/staging", f"--csi.testvolumeparameters={parameters}",
            "--ginkgo.no-color",
        ],
        capture_output=True, text=True, timeout=800,
    )  # fmt: skip
    summary = re.search(r"(\d+) Passed \| 0 Failed", done.stdout)
    assert summary is not None and done.returncode == 0, done.stdout[-12000:]
    print(f"csi-sanity: {summary[0]}")
    # csi-sanity skips what the driver does not advertise: attaching, staging and groups.
    assert int(summary[1]) >= 64
    driver.nothing_is_mounted()


def test_parallel_copies_keep_their_content_and_requests_can_be_repeated_without_the_source(driver: Driver) -> None:
    source = driver.create("original", uid="70")
    data = os.urandom(MiB)
    with driver.published(source) as pod, ThreadPoolExecutor(8) as pool:
        (pod / "file").write_bytes(data)
        snapshots = list(pool.map(driver.snapshot, ("s1", "s2", "s3"), [source] * 3))
        requests = [(f"copy{number}", 8 * MiB, each) for number, each in enumerate(snapshots + [source] * 5)]
        copies = list(pool.map(lambda request: driver.create(*request), requests))
        (pod / "file").write_bytes(b"later")
        with refused(Code.ALREADY_EXISTS, "another source"):
            driver.create("copy0", source=source)
        driver.delete(source)
        driver.kill()
        driver.start()
        assert driver.snapshot("s1", source) == snapshots[0]
        for each in snapshots:
            driver.delete_snapshot(each)
        driver.purge(FILESYSTEM)
        assert [driver.create(*request) for request in requests] == copies
        for copy in copies:
            with driver.published(copy, capability(Mode.MULTI_NODE_READER_ONLY)) as reader:
                assert (reader / "file").read_bytes() == data and reader.stat().st_uid == 70
                assert [each.total for each in driver.stats(copy, reader).usage] == [8 * MiB, 2048]


@pytest.mark.slow
def test_volumes_are_copied_between_file_systems(driver: Driver) -> None:
    driver.files.on_cluster(lambda cluster: lifecycle.create(cluster, "second", store="", options={}))
    source = driver.create("alone", filesystem="second")
    data = os.urandom(MiB)
    with driver.published(source) as pod:
        (pod / "file").write_bytes(data)
        snapshot = driver.snapshot("last", source)
        clone = driver.create("alone-clone", source=source)
    until(lambda: not driver.filesystems()["second"].mounts)
    driver.delete(source)
    driver.purge("second")

    with refused(Code.OUT_OF_RANGE, "files"):
        driver.create("too-small", source=snapshot, maxFiles="1")
    restored = driver.create("alone-restored", source=snapshot)
    driver.delete_snapshot(snapshot)
    driver.files.on_cluster(lambda cluster: lifecycle.delete(cluster, "second"))
    driver.delete_snapshot(snapshot)
    for copy in (clone, restored):
        with driver.published(copy) as pod:
            assert (pod / "file").read_bytes() == data
        driver.delete(copy)


def test_manual_volumes_and_snapshots_can_be_sources_if_they_are_quota_directories(driver: Driver) -> None:
    driver.create("manual", 8 * MiB)
    driver.delete_snapshot(driver.snapshot("static", f"/{FILESYSTEM}/manual"))
    with refused(Code.INVALID_ARGUMENT, "not a top-level directory"):
        driver.snapshot("whole", f"/{FILESYSTEM}")

    async def take(cluster: Cluster) -> None:
        async with open_session(cluster, FILESYSTEM) as session:
            await capture.create(session, "part", "manual")
            await capture.create(session, "whole", None)

    driver.files.on_cluster(take)
    request = csi.ControllerGetVolumeRequest(volume_id=driver.create("from-manual", MiB, f"/{FILESYSTEM}@part"))
    assert driver.controller.ControllerGetVolume(request).volume.capacity_bytes == 8 * MiB
    assert not driver.controller.ListSnapshots(csi.ListSnapshotsRequest()).entries
    with refused(Code.INVALID_ARGUMENT, "not created by this driver"):
        driver.delete_snapshot(f"/{FILESYSTEM}@part")
    with refused(Code.INVALID_ARGUMENT, "covers a whole file system"):
        driver.create("from-whole", source=f"/{FILESYSTEM}@whole")


def test_pods_share_one_mount_that_is_removed_with_last_pod(driver: Driver) -> None:
    one = driver.create("one")
    other = driver.create("other")
    with ThreadPoolExecutor(6) as pool:
        *pods, stranger = pool.map(driver.publish, [one] * 5 + [other], "abcdef")
        assert len(driver.served()) == 1
        (pods[0] / "file").write_text("of one")
        assert [(pod / "file").read_text() for pod in pods] == ["of one"] * 5 and not os.listdir(stranger)
        driver.kill()
        driver.start()
        assert driver.publish(one, "a") == pods[0]
        list(pool.map(lambda pod: driver.unpublish(one, pod), pods))
        (stranger / "file").write_text("still served")
        driver.unpublish(other, stranger, stranger)
        driver.nothing_is_mounted()

        def come_and_go(name: str) -> None:
            for _ in range(4):
                pod = driver.publish(one, name)
                assert os.listdir(pod) == ["file"]
                driver.unpublish(one, pod)

        list(pool.map(come_and_go, "ab"))
    driver.nothing_is_mounted()
    driver.delete(one)
    with refused(Code.NOT_FOUND, "has no directory one"):
        driver.publish(one, "late")
    driver.nothing_is_mounted()


def test_default_inode_limit_scales_with_volume_size(driver: Driver) -> None:
    volume = driver.create("default-limit", 8 * MiB)
    pod = driver.publish(volume, "default-limit")
    assert driver.stats(volume, pod).usage[1].total == 2048
    request = csi.ControllerExpandVolumeRequest(volume_id=volume, capacity_range={"required_bytes": 16 * MiB})
    driver.controller.ControllerExpandVolume(request)
    assert driver.stats(volume, pod).usage[1].total == 4096
    driver.unpublish(volume, pod)


def test_volume_enforces_requested_capacity_and_can_be_expanded(driver: Driver) -> None:
    volume = driver.create("small", 2 * MiB, maxFiles="100")
    pod = driver.publish(volume, "small")
    (pod / "first").write_bytes(os.urandom(MiB))
    space, files = driver.stats(volume, pod).usage
    assert (space.total, space.used, files.total) == (2 * MiB, MiB, 100)
    with pytest.raises(OSError) as caught:
        (pod / "second").write_bytes(os.urandom(2 * MiB))
    assert caught.value.errno in (errno.ENOSPC, errno.EDQUOT)
    for size in (8 * MiB, MiB):
        request = csi.ControllerExpandVolumeRequest(volume_id=volume, capacity_range={"required_bytes": size})
        assert driver.controller.ControllerExpandVolume(request).capacity_bytes == 8 * MiB
    (pod / "second").write_bytes(os.urandom(2 * MiB))
    assert driver.stats(volume, pod).usage[0].total == 8 * MiB
    driver.unpublish(volume, pod)
    driver.delete(volume)


def test_publish_honors_access_modes_mount_flags_and_mount_group(driver: Driver) -> None:
    volume = driver.create("modes")
    alone = capability(Mode.SINGLE_NODE_SINGLE_WRITER)
    writer = driver.publish(volume, "writer", alone)
    with refused(Code.FAILED_PRECONDITION, "one pod"):
        driver.publish(volume, "second", alone)
    (writer / "folder").mkdir(0o700)
    (writer / "folder" / "program").write_text("#!/bin/sh\n")
    (writer / "folder" / "program").chmod(0o700)
    readers = [
        driver.publish(volume, "asked", capability(volume_mount_group="7"), readonly=True),
        driver.publish(volume, "by mode", capability(Mode.MULTI_NODE_READER_ONLY)),
        driver.publish(volume, "by option", capability(mount_flags=["ro", "noexec"])),
    ]
    for reader in readers:
        with pytest.raises(OSError, match="Read-only"):
            (reader / "file").touch()
        assert os.statvfs(reader).f_flag & os.ST_NOSUID
    assert [os.access(pod / "folder" / "program", os.X_OK) for pod in readers] == [True, True, False]
    with refused(Code.ALREADY_EXISTS, "different options"):
        driver.publish(volume, "asked")
    assert writer.stat().st_gid == 0

    member = driver.publish(volume, "member", capability(volume_mount_group="2000"))
    script = "echo >> folder/program && touch folder/new"
    subprocess.run(["sh", "-c", script], cwd=member, user=1000, group=1000, extra_groups=[2000], check=True)
    assert (writer / "folder" / "new").stat().st_gid == 2000
    os.chown(writer / "folder" / "new", -1, 5)
    again = driver.publish(volume, "again", capability(volume_mount_group="2000"))
    assert (again / "folder" / "new").stat().st_gid == 5, "the volume was walked again"
    driver.unpublish(volume, writer, member, again, *readers)
    driver.nothing_is_mounted()


def test_statically_provisioned_volumes_are_published_but_never_deleted(driver: Driver) -> None:
    whole = driver.publish(f"/{FILESYSTEM}", "whole")
    (whole / "by hand").mkdir()
    (whole / "way out").symlink_to("/etc")
    part = driver.publish(f"/{FILESYSTEM}/by hand", "part")
    (part / "file").touch()
    with refused(Code.NOT_FOUND, "no directory"):
        driver.publish(f"/{FILESYSTEM}/way out", "out")
    with refused(Code.INVALID_ARGUMENT, "not created by this driver"):
        driver.delete(f"/{FILESYSTEM}/by hand")
    driver.unpublish(f"/{FILESYSTEM}/by hand", part)
    assert os.listdir(whole / "by hand") == ["file"]
    driver.unpublish(f"/{FILESYSTEM}", whole)
    with refused(Code.FAILED_PRECONDITION, "there is no file system absent"):
        driver.create("nowhere", filesystem="absent")


def test_storage_class_sets_owner_and_mode_of_the_root(driver: Driver) -> None:
    for parameters, expected in (({}, (0, 0, 0o777)), ({"uid": "70", "gid": "71", "mode": "2750"}, (70, 71, 0o2750))):
        volume = driver.create(f"owned-{expected[0]}", **parameters)
        pod = driver.publish(volume, "owned")
        found = pod.stat()
        assert (found.st_uid, found.st_gid, found.st_mode & 0o7777) == expected
        driver.unpublish(volume, pod)


def test_static_volume_names_a_nested_directory_but_no_symbolic_link(driver: Driver, tmp_path: Path) -> None:
    tenant = driver.create("tenant")
    neighbor = driver.create("neighbor")
    pod = driver.publish(tenant, "tenant")
    other = driver.publish(neighbor, "neighbor")
    for directory in (pod / "a" / "b", other / "b", tmp_path / "b"):
        directory.mkdir(parents=True)
    (pod / "sideways").symlink_to("../neighbor")
    (pod / "outside").symlink_to(tmp_path)
    group = capability(volume_mount_group="2000")
    nested = f"/{FILESYSTEM}/tenant/a/b"
    part = driver.publish(nested, "nested", group)
    (part / "file").touch()
    assert os.listdir(pod / "a" / "b") == ["file"]
    assert (part.stat().st_gid, (pod / "a").stat().st_gid) == (2000, 0)
    assert not driver.stats(nested, part).volume_condition.abnormal
    assert driver.controller.ControllerGetVolume(csi.ControllerGetVolumeRequest(volume_id=nested)).HasField("volume")
    with refused(Code.INVALID_ARGUMENT, "only top-level directories"):
        driver.controller.ControllerExpandVolume(
            csi.ControllerExpandVolumeRequest(volume_id=nested, capacity_range={"required_bytes": 64 * MiB})
        )
    for path in ("sideways/b", "outside/b", "a/b/file", "a/missing/b"):
        with refused(Code.NOT_FOUND, "has no directory"):
            driver.publish(f"/{FILESYSTEM}/tenant/{path}", "escaped", group)
        with refused(Code.NOT_FOUND, "has no directory"):
            driver.controller.ControllerGetVolume(
                csi.ControllerGetVolumeRequest(volume_id=f"/{FILESYSTEM}/tenant/{path}")
            )
    assert (other / "b").stat().st_gid == (tmp_path / "b").stat().st_gid == 0
    for volume, target in ((nested, part), (tenant, pod), (neighbor, other)):
        driver.unpublish(volume, target)
    driver.nothing_is_mounted()


def test_restarted_node_plugin_releases_unused_mount(driver: Driver) -> None:
    pod = driver.publish(driver.create("left"), "left")
    driver.kill()
    subprocess.run(["umount", pod], check=True)
    driver.start()
    until(lambda: not driver.served())
    driver.nothing_is_mounted()


@pytest.mark.slow
def test_unpublish_succeeds_while_volume_host_and_data_process_are_unresponsive(
    driver: Driver, files: FsPlayground
) -> None:
    volume = driver.create("silent")
    pod = driver.publish(volume, "silent")
    (pod / "file").write_text("kept")
    (served,) = driver.served()
    files.kill("volumehost")
    os.kill(served.pid, signal.SIGSTOP)
    with subprocess.Popen(["stat", "-f", pod], stdout=subprocess.DEVNULL) as waiting:
        try:
            until(lambda: "request_wait" in Path(f"/proc/{waiting.pid}/wchan").read_text())
            driver.unpublish(volume, pod)
        finally:
            files.kill(served.pid)
            files.heal()
    driver.nothing_is_mounted()
    assert (driver.publish(volume, "silent") / "file").read_text() == "kept"
    driver.unpublish(volume, pod)


@pytest.mark.slow
# The extra mount is needed because a playground without a live mount would clean up the dead ones.
@pytest.mark.usefixtures("mounted")
def test_publish_creates_new_mount_after_old_one_is_lost(driver: Driver, files: FsPlayground) -> None:
    """Simulates a node restart, except that the bind mounts remain.

    The MDS must learn that the old mount is released even if it is unavailable at first.
    """
    volume = driver.create("lost")
    old = driver.publish(volume, "old")
    kept = driver.publish(volume, "kept")
    (old / "file").write_text("kept")
    files.kill("volumehost", "keeper", driver.served()[0].pid)
    files.heal()
    until(lambda: "lost" in driver.stats(volume, old).volume_condition.message)
    assert (driver.publish(volume, "kept") / "file").read_text() == "kept"
    assert driver.stats(volume, old).volume_condition.abnormal
    assert not driver.stats(volume, kept).volume_condition.abnormal
    files.kill("mds1", "mds2", "mds3")
    driver.unpublish(volume, old)
    until(lambda: len(driver.served()) == 1)
    files.kill("volumehost")
    files.heal()
    driver.unpublish(volume, kept)
    driver.nothing_is_mounted()


# ---- ReadWriteOnce

ONE_NODE = capability(Mode.SINGLE_NODE_MULTI_WRITER)


@pytest.fixture(scope="module")
def second(driver: Driver) -> Iterator[Driver]:
    """Run the driver of a second node, which has its own mount of the file system."""
    with running(Driver(driver.files, "second")) as made:
        yield made


def publish_when_free(driver: Driver, volume: str, pod: str, how: csi.VolumeCapability = ONE_NODE) -> Path:
    """Repeat NodePublishVolume while another node has the volume, as the kubelet does."""

    def attempt() -> Path | None:
        try:
            return driver.publish(volume, pod, how)
        except grpc.RpcError as error:
            assert "in use on node" in error.details()
            return None

    # The limit is below the interval at which the driver repeats a failed release.
    return until(attempt, 45)


@pytest.mark.parametrize("mode", [Mode.SINGLE_NODE_MULTI_WRITER, Mode.SINGLE_NODE_SINGLE_WRITER])
def test_second_node_waits_until_the_first_has_unmounted_and_flushed(driver: Driver, second: Driver, mode: int) -> None:
    volume = driver.create(f"rolling-{mode}")
    old = driver.publish(volume, "old", capability(mode))
    # Both drivers see one mount table here, so with ReadWriteOncePod the second would take the pod for one of its own.
    with refused(Code.FAILED_PRECONDITION, "in use on node node"):
        second.publish(volume, "new", capability(Mode.SINGLE_NODE_MULTI_WRITER, volume_mount_group="2000"))
    assert old.stat().st_gid == 0, "the waiting pod's fsGroup was applied"
    # An open file keeps the mount alive after it has been detached, and its mount can still write.
    with (old / "file").open("wb", buffering=0) as file:
        driver.unpublish(volume, old)
        with refused(Code.FAILED_PRECONDITION, "in use on node node"):
            second.publish(volume, "new", capability(mode))
        file.write(b"last")
    new = publish_when_free(second, volume, "new", capability(mode))
    assert (new / "file").read_bytes() == b"last"
    second.unpublish(volume, new)
    driver.nothing_is_mounted()


def test_volume_is_released_with_its_last_writer_while_the_mount_stays(driver: Driver, second: Driver) -> None:
    volume = driver.create("writers")
    with second.published(driver.create("keeps-the-mount")):
        with ThreadPoolExecutor(2) as pool:
            first, last = pool.map(lambda pod: driver.publish(volume, pod, ONE_NODE), ("first", "last"))
        reader = driver.publish(volume, "reader", ONE_NODE, readonly=True)
        remote_reader = second.publish(volume, "reader", ONE_NODE, readonly=True)
        assert not os.listxattr(last)
        driver.unpublish(volume, first)
        with refused(Code.FAILED_PRECONDITION, "in use on node node"):
            second.publish(volume, "new", ONE_NODE)
        (last / "file").write_text("of the old node")
        driver.unpublish(volume, last)
        new = publish_when_free(second, volume, "new")
        assert (new / "file").read_text() == (reader / "file").read_text() == "of the old node"
        with refused(Code.FAILED_PRECONDITION, "in use on node second"):
            driver.publish(volume, "back", ONE_NODE)
        second.unpublish(volume, new, remote_reader)
        driver.unpublish(volume, reader)
    driver.nothing_is_mounted()


def test_pod_that_returns_to_its_node_during_the_release_keeps_other_nodes_out(driver: Driver, second: Driver) -> None:
    volume = driver.create("returning")
    with driver.published(driver.create("keeps-the-mount")):
        pod = driver.publish(volume, "pod", ONE_NODE)
        data_process = driver.served()[0].pid
        os.kill(data_process, signal.SIGSTOP)
        with ThreadPoolExecutor(1) as pool:
            try:
                driver.unpublish(volume, pod)
                publishing = pool.submit(driver.publish, volume, "pod", ONE_NODE)
            finally:
                os.kill(data_process, signal.SIGCONT)
            publishing.result()
        with refused(Code.FAILED_PRECONDITION, "in use on node node"):
            second.publish(volume, "new", ONE_NODE)
        driver.unpublish(volume, pod)
    driver.nothing_is_mounted()


def test_exclusive_access_survives_restarts_of_the_plugin_and_the_data_process(
    driver: Driver, second: Driver, files: FsPlayground
) -> None:
    volume = driver.create("restarts")
    with driver.published(driver.create("keeps-the-mount")):
        old = driver.publish(volume, "old", ONE_NODE)
        driver.kill()
        files.kill(driver.served()[0].pid)
        driver.start()
        (old / "file").write_text("kept")
        with refused(Code.FAILED_PRECONDITION, "in use on node node"):
            second.publish(volume, "new", ONE_NODE)
        # This is the state after a crash between the unmount and the release.
        driver.kill()
        subprocess.run(["umount", old], check=True)
        driver.start()
        new = publish_when_free(second, volume, "new")
        assert (new / "file").read_text() == "kept"
        second.unpublish(volume, new)
    driver.nothing_is_mounted()


def test_fenced_node_loses_the_volume_and_cannot_write(driver: Driver, second: Driver, files: FsPlayground) -> None:
    volume = driver.create("fenced")
    old = driver.publish(volume, "old", ONE_NODE)
    file = os.open(old / "file", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
    try:
        os.write(file, b"synced")
        files.curve("fs", "release", FILESYSTEM, f"{driver.served()[0].id:016x}")
        new = second.publish(volume, "new", ONE_NODE)
        with pytest.raises(OSError):
            os.pwrite(file, b"zombie", 0)
    finally:
        with suppress(OSError):
            os.close(file)
    assert (new / "file").read_text() == "synced"
    driver.unpublish(volume, old)
    second.unpublish(volume, new)
    driver.nothing_is_mounted()


def test_refusal_names_open_files_as_a_cause_when_the_other_node_has_no_pod(driver: Driver, second: Driver) -> None:
    """A file that a log collector has open keeps the node's mount alive, even if it is in another volume."""
    volume = driver.create("drained")
    old = driver.publish(volume, "old", ONE_NODE)
    with driver.published(driver.create("logs")) as logs:
        (logs / "app.log").touch()
        collector = (logs / "app.log").open("rb")
    with collector:
        driver.unpublish(volume, old)
        with refused(Code.FAILED_PRECONDITION, "still has a file"):
            second.publish(volume, "new", ONE_NODE)
    second.unpublish(volume, publish_when_free(second, volume, "new"))
    driver.nothing_is_mounted()


def test_whole_file_system_can_be_exclusive(driver: Driver, second: Driver) -> None:
    whole = f"/{FILESYSTEM}"
    with driver.published(driver.create("keeps-the-mount")):
        with driver.published(whole, ONE_NODE), refused(Code.FAILED_PRECONDITION, "in use on node node"):
            second.publish(whole, "new", ONE_NODE)
        second.unpublish(whole, publish_when_free(second, whole, "new"))
    driver.nothing_is_mounted()


def test_volume_that_is_also_read_write_many_is_not_exclusive(driver: Driver, second: Driver) -> None:
    request = csi.CreateVolumeRequest(
        name="both", volume_capabilities=[ONE_NODE, capability()], parameters={"filesystem": FILESYSTEM}
    )
    volume = driver.controller.CreateVolume(request, timeout=TIMEOUT).volume
    targets = {each: each.folder / "pods" / "both" for each in (driver, second)}
    for each, target in targets.items():
        publication = csi.NodePublishVolumeRequest(
            volume_id=volume.volume_id, target_path=str(target), volume_capability=ONE_NODE,
            volume_context=volume.volume_context,
        )  # fmt: skip
        each.node.NodePublishVolume(publication, timeout=TIMEOUT)
    for each, target in targets.items():
        each.unpublish(volume.volume_id, target)
    driver.nothing_is_mounted()
