"""Test the snapshotclone service against a real cluster: backups, copies, REST, and faults at every step."""

import asyncio
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from curve_storage import errors
from curve_storage.clock import SystemClock
from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, read_candidates
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.layout import DAEMON_MODULES
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2, metadata_pb2, snapshots_pb2
from curve_storage.snapshotclone.api import service
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.steps import packs, task_run
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.telemetry import metrics
from curve_storage.units import GiB
from tests.integration.playground.backup_harness import PIECE, Instance, Site, image, ref, until
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
OBJECTS_PER_BACKUP = 5
"""A small first backup has an index, a checkpoint, a data pack and two list packs."""
OPTIONS = PlaygroundOptions(chunkservers=1, disk_size=24 * GiB, sparse=True, volumehost=False)


@pytest.fixture
async def site(playground: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(task_run, "SAVE_INTERVAL_SECONDS", 0.0)
    made = Site(playground, tmp_path)
    yield made
    await made.reset()


class Pause:
    """Holds back all of an instance's requests, from number `at` among those that match `method` and `name`."""

    def __init__(self, at: int = 0, method: str = "", name: str = "") -> None:
        self._left = at
        self._method = method
        self._name = name
        self.reached = ""
        self.resume = asyncio.Event()

    async def __call__(self, method: str, *arguments: Any) -> None:
        # Reading an index or a listing changes nothing, so it is a step only if a test asks for it.
        is_lookup = method == "listing" or (method == "get" and arguments[0].startswith("index/"))
        matches = method == self._method if self._method else not is_lookup
        if not self.reached and matches and self._name in str(arguments[0]):
            self._left -= 1
            self.reached = method if self._left < 0 else ""
        if self.reached:
            await self.resume.wait()


def flip_bit(file: Path, offset: int = 40) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


async def test_request_returns_before_the_upload_and_later_writes_are_not_in_the_backup(site: Site) -> None:
    content = await site.create("/db", image(0, 1, 63))
    active = await site.elect(pause := Pause(method="put", name="data-"))
    backup = await active.start_backup("a")
    assert backup.state == pb.STATE_RUNNING and not site.files()
    await site.write("/db", image(1, 2))
    pause.resume.set()
    assert (await active.finish(backup)).source.stored_bytes < 0.51 * 3 * PIECE
    assert (await active.start_backup("a")).id == backup.id and not await site.snapshots()
    await site.check_backup(active, "/db@a", content | {2: b""})


@pytest.mark.parametrize("order", ["abc", "bca"])
async def test_changed_piece_uploads_one_pack_and_deletion_keeps_shared_ones(site: Site, order: str) -> None:
    active = await site.elect()
    contents = {"a": await site.create("/db", image(0, 1, 2))}
    await active.back_up("a")
    before = site.files()
    contents["b"] = contents["a"] | await site.write("/db", image(1))
    await active.back_up("b")
    assert sum(file.stat().st_size for file in site.files() - before) < 0.6 * PIECE
    contents["c"] = contents["b"] | await site.write("/db", image(1) | {2: b""})
    await active.back_up("c")
    for name in order:
        await active.delete(f"/db@{name}")
        del contents[name]
        await active.collect()
        assert len(site.files("data-*/checkpoint-*")) == len(contents)
        for kept, content in contents.items():
            await site.check_backup(active, f"/db@{kept}", content)
    assert not site.files()


async def test_backups_of_old_snapshot_rollback_clone_and_recreated_volume_have_their_own_data(site: Site) -> None:
    active = await site.elect()
    old = await site.create("/db", image(0, 1))
    reply = await site.mds.snapshots.Create(snapshots_pb2.CreateRequest(volumes=[ref("/db")], name="s"))
    taken = reply.snapshots[0]
    snapshot = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=taken.volume_id), sn=taken.sn)
    await site.write("/db", image(1))
    await active.back_up("new")
    await active.back_up("old", sn=taken.sn)
    await site.mds.snapshots.Rollback(snapshots_pb2.RollbackRequest(snapshot=snapshot))
    await active.back_up("rolled-back")
    await site.remove("/db")
    request = pb.CreateBackupRequest(volume=snapshot.volume, sn=snapshot.sn, name="deleted")
    await active.finish(await active.manager.create_backup(request))
    target = mds_pb2.CreateVolumeRequest(path="/db")
    await site.mds.snapshots.Clone(snapshots_pb2.CloneRequest(source=snapshot, target=target))
    clone = await active.back_up("new")
    with pytest.raises(errors.InvalidArgument, match=clone.id):
        await active.delete("/db@new")
    for backup in ("/db@old", "/db@rolled-back", "/db@deleted", clone.id):
        await site.check_backup(active, backup, old)


@pytest.mark.parametrize(
    "damage", [flip_bit, Path.unlink, lambda file: os.truncate(file, 9)], ids=["bit", "gone", "cut"]
)
async def test_bad_object_is_named_is_never_restored_and_is_not_reused(site: Site, damage: Any) -> None:
    active = await site.elect()
    content = await site.create("/db", image(0, 1, 2))
    await active.back_up("a")
    damage(victim := max(site.files("data-*/pack-*")))
    verified = await active.finish(await active.manager.verify("/db@a"), check=False)
    assert verified.error.code == "corruption" and [str(victim) in each for each in verified.problems] == [True]
    restored = await active.finish(await active.manager.restore("/db@a", TargetVolume(path="/new")), check=False)
    assert restored.error.where == str(victim) and list(await site.volumes()) == ["/db"]
    assert (await active.back_up("b")).source.uploaded_bytes > PIECE
    await active.delete("/db@a")
    await active.collect()
    assert len(site.files()) == OBJECTS_PER_BACKUP
    await site.check_backup(active, "/db@b", content)


async def test_damaged_index_is_listed_and_protects_the_data_that_it_may_use(site: Site) -> None:
    active = await site.elect()
    _ = await site.create("/db", image(0, 1))
    first, second = await active.back_up("a"), await active.back_up("b")
    await active.close()
    flip_bit(index := site.objects / "index" / second.id)
    active = await site.elect()
    assert (await active.manager.catalog.find(second.id)).state == pb.STATE_FAILED
    assert (await active.finish(await active.manager.verify(second.id), check=False)).error.where == str(index)
    await active.manager.runner.expire(0)
    await active.delete(first.id)
    await active.collect()
    assert site.files("data-*/pack-*")
    await active.delete(second.id)
    await active.collect()
    assert not site.files()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["backup", "delete", "verify", "restore", "copy", "clone"])
async def test_task_resumes_from_every_step_and_the_deposed_instance_does_no_harm(site: Site, kind: str) -> None:
    """To its successor, a paused instance looks crashed. It continues after the successor's result has been used."""
    content = await site.create("/db", image(0, 1))
    target = TargetVolume(path="/new", labels={"k": "v"})
    creates_volume = kind in ("restore", "copy", "clone")

    async def perform(instance: Instance) -> None:
        manager = instance.manager
        requests = {
            "backup": lambda: instance.start_backup("b"),
            "delete": lambda: manager.delete_backup("/db@a"),
            "verify": lambda: manager.verify("/db@a"),
            "restore": lambda: manager.restore("/db@a", target),
            "copy": lambda: manager.copy(ref("/db"), 0, target),
            "clone": lambda: manager.clone(ref("/db"), target, user=""),
        }
        await instance.finish(await requests[kind]())

    async def interrupt(pause: Pause) -> bool:
        old = await site.elect(pause, parallel_chunks=1)
        request = asyncio.create_task(perform(old))
        await until(lambda: pause.reached or request.done())
        if not pause.reached:
            await request
            return False
        await old.depose()
        new = await site.elect()
        recorded = new.manager.runner.list_tasks()
        await (new.finish(recorded[0]) if recorded else perform(new))
        assert not await site.snapshots()
        if creates_volume:
            await site.check("/new", content)
            written = await site.write("/new", image(0, 1))
        elif kind == "backup":
            await site.check_backup(new, "/db@b", content)
            await new.delete("/db@b")
        elif kind == "delete":
            await new.collect()
            assert not site.files()
            await new.back_up("a")

        pause.resume.set()
        stale = old.manager.runner
        await until(lambda: request.done() or any(map(stale.get_error, stale.list_tasks())))
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)
        await old.close()

        if creates_volume:
            await site.check("/new", written)
            volume = (await site.volumes())["/new"]
            assert not volume.HasField("holder") and (kind == "clone" or volume.labels == target.labels)
            await site.remove("/new")
        assert [each.name for each in await new.manager.catalog.list_backups()] == ["a"]
        await new.finish(await new.manager.verify("/db@a"))
        await new.manager.runner.expire(0)
        # An index that the deposed instance has written after the deletion describes a complete backup.
        for late in await new.manager.catalog.list_backups(name="b"):
            await site.check_backup(new, late.id, content)
            await new.delete(late.id)
            await new.manager.runner.expire(0)
        await new.collect()
        assert (list(await site.volumes()), await site.snapshots()) == (["/db"], [])
        assert len(site.files()) == OBJECTS_PER_BACKUP
        await new.close()
        return True

    first = await site.elect()
    await first.back_up("a")
    await first.manager.runner.expire(0)
    await first.close()
    if kind == "backup":
        content |= await site.write("/db", image(1, 2))
    for step in itertools.count():
        if not await interrupt(Pause(step)):
            break
    print(f"{kind}: interrupted at {step} points")
    assert step >= 4


async def test_backup_survives_that_another_cluster_deletes_its_parent(site: Site) -> None:
    content = await site.create("/db", image(0, 1))
    active = await site.elect(pause := Pause(1, "put", "index/"))
    parent = await active.back_up("a")
    backup = await active.start_backup("b")
    await until(lambda: pause.reached)
    await Repository(DirectoryStore(site.objects), 60, site.config().read_sealer()).delete_index(parent.id)
    pause.resume.set()
    await active.finish(backup)
    await active.collect()
    await site.check_backup(active, backup.id, content)


@pytest.mark.parametrize(
    ("fault", "words"), [("hung", "did not respond"), ("broken", "cannot be used"), ("full", "full")]
)
async def test_backup_waits_for_a_faulty_store_and_resumes_where_it_was(
    site: Site, fault: str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packs, "PACK_BYTES", PIECE // 2)
    content = await site.create("/db", image(0, 1, 2))
    uploads = []
    healed = False

    async def misbehave(method: str, *arguments: Any) -> None:
        if method != "put" or "/pack-" not in arguments[0]:
            return
        if uploads and not healed:
            if fault == "full":
                (site.objects / arguments[0]).write_bytes(arguments[1][:100])
                raise errors.NoSpace("the store is full")
            await asyncio.Event().wait() if fault == "hung" else site.objects.rename(site.store / "unmounted")
        else:
            uploads.append(arguments[0])

    active = await site.elect(misbehave, timeout=3, parallel_chunks=1)
    backup = await active.start_backup("a")
    await until(lambda: active.manager.runner.get_error(active.manager.runner.get(backup.id)))
    waiting = await active.manager.catalog.find(backup.id)
    assert waiting.state == pb.STATE_RUNNING and words in waiting.error.what
    await site.write("/db", image(2))
    if fault == "broken":
        with pytest.raises(errors.Unavailable):
            await active.manager.catalog.list_backups()
        (site.store / "unmounted").rename(site.objects)
    healed = True
    await active.finish(backup)
    assert len(uploads) == 3
    await site.check_backup(active, backup.id, content)


async def test_cancelled_tasks_leave_nothing_and_a_backup_in_use_cannot_be_deleted(site: Site) -> None:
    await site.create("/db", image(0, 1, 2))
    active = await site.elect()
    await active.back_up("a")
    await active.close()
    active = await site.elect(bytes_per_second=1)
    before = site.files()
    restore = await active.manager.restore("/db@a", TargetVolume(path="/new"))
    assert set(await site.volumes()) == {"/db", f"/clone/{restore.id}"}
    with pytest.raises(errors.InUse, match=restore.id):
        await active.delete("/db@a")
    for task in (restore, await active.start_backup("b", full=True)):
        assert (await active.finish(await active.manager.cancel(task.id), check=False)).error.code == "cancelled"
    await active.close()
    await (await site.elect()).collect()
    assert (list(await site.volumes()), await site.snapshots(), site.files()) == (["/db"], [], before)


async def test_wrong_clock_affects_neither_backups_nor_expiry_nor_the_rate_limit(site: Site) -> None:
    class JumpingClock(SystemClock):
        times = itertools.cycle([4e9, 1.0, 2e9])

        def wall(self) -> float:
            return next(self.times)

    content = await site.create("/db", image(0, 1, 2, 3))
    began = time.monotonic()
    active = await site.elect(clock=JumpingClock(), bytes_per_second=4 * PIECE)
    first = await active.back_up("a")
    assert time.monotonic() - began >= 1 and abs(first.source.created_ms / 1000 - time.time()) < 600
    content |= await site.write("/db", image(1))
    assert PIECE // 2 < (await active.back_up("b")).source.uploaded_bytes < PIECE
    for _ in range(3):
        await active.manager.runner.expire(3600)
    assert len(active.manager.runner.list_tasks()) == 2
    await site.check_backup(active, "/db@b", content)


async def test_client_follows_failover_pages_and_gets_clear_errors(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    client = site.client
    with pytest.raises(errors.Unavailable, match="is not running"):
        await client.list_backups()
    await site.create("/db", image(0), labels={"claim": "db"})
    first = await site.run_daemon(bytes_per_second=1)
    _ = await site.run_daemon()
    for name in "abc":
        backup = await client.rpc.Create(pb.CreateBackupRequest(volume=ref("/db"), name=name, labels={"n": name}))
        await first.cancel_and_wait()
        await client.wait(backup.id)
    monkeypatch.setattr(service, "PAGE_BYTES", 1)
    assert [each.name for each in await client.list_backups(labels={"claim": "db"})] == list("abc")
    assert [each.name for each in await client.list_backups(labels={"n": "b"})] == ["b"]
    for source, target, error in (
        ("../index", {}, errors.InvalidArgument),
        ("/db@none", {}, errors.NotFound),
        ("/db@a", {"path": "/db"}, errors.AlreadyExists),
        ("/db@a", {"path": "/clone/x"}, errors.InvalidArgument),
        ("/db@a", {"path": "/a/../b"}, errors.InvalidArgument),
        ("/db@a", {"size": 4096}, errors.OutOfRange),
        ("/db@a", {"size": 1000 * GiB}, errors.ResourceExhausted),
        ("/db@a", {"pool": "none"}, (errors.NotFound, errors.FailedPrecondition, errors.InvalidArgument)),
        ("/db@a", {"labels": {"k": "v" * 100_000}}, errors.InvalidArgument),
    ):
        with pytest.raises(error):
            await client.rpc.Restore(pb.RestoreRequest(backup=source, target=pb.Target(**{"path": "/new"} | target)))
    request = pb.RestoreRequest(backup="/db@a", target=pb.Target(path="/deep/new", size=2 * GiB))
    tasks = await asyncio.gather(*(client.rpc.Restore(request) for _ in range(3)))
    await client.wait(tasks[0].id)
    assert {each.id for each in tasks} == {(await client.rpc.Restore(request)).id}
    assert (await site.volumes())["/deep/new"].size == 2 * GiB


async def test_standby_serves_every_rest_action_and_users_cannot_reach_each_other(site: Site) -> None:
    (users := site.store / "users").mkdir()
    for user in ("alice", "eve", "root"):
        (users / user).write_text(user * 8 + "\n")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    content = await site.create("/db", image(0, 1), owner="alice")
    await site.run_daemon()
    await site.run_daemon(rest={"listen": address, "users": users})

    async def call(action: str, code: int = 0, caller: str = "alice", **parameters: str) -> Any:
        url = f"http://{caller}:{caller * 8}@{address}/SnapshotCloneService"
        query = {"Action": action, "Version": "0.0.6", "User": caller} | parameters
        async with aiohttp.request("GET", url, params=query) as response:
            reply = await response.json()
        assert (reply["Code"], response.status) == (str(code), {0: 200, -5: 400}.get(code, 500)), reply
        return reply

    async def complete(action: str, **parameters: str) -> str:
        return (await site.client.wait((await call(action, **parameters))["UUID"])).id

    backup = await complete("CreateSnapshot", File="/db", Name="a")
    (row,) = (await call("GetFileSnapshotInfo", File="/db"))["Snapshots"]
    assert {"UUID": backup, "Status": 0, "Progress": 100, "FileLength": GiB, "User": "alice"}.items() <= row.items()
    await call("CancelSnapshot", -14, UUID=backup, File="/db")
    await call("DeleteSnapshot", -11, UUID=backup, File="/other")
    await call("GetCloneTasks", -5, Limit="-1")
    await call("_page", -5)
    await site.write("/db", image(0))
    await complete("Recover", Source=backup, Destination="/db", Lazy="false")
    await complete("Clone", Source=backup, Destination="/restored", Lazy="false")
    await complete("Clone", Source="/db", Destination="/full", Lazy="false")
    lazy = (await call("Clone", Source="/db", Destination="/lazy", Lazy="true"))["UUID"]
    for path in ("/db", "/restored", "/full", "/lazy"):
        await site.check(path, content)

    await site.create("/eve", {}, owner="eve")
    await call("CreateSnapshot", -7, "eve", File="/db", Name="x")
    await call("GetFileSnapshotList", -7, "eve", User="root")
    await call("Recover", -7, "eve", Source=backup, Destination="/eve", Lazy="true")
    for source, destination in ((backup, "/x"), ("/db", "/x"), ("/eve", "/clone/x")):
        await call("Clone", -7, "eve", Source=source, Destination=destination, Lazy="true")
    for action, key in (("DeleteSnapshot", backup), ("Flatten", lazy), ("CleanCloneTask", lazy)):
        await call(action, -7, "eve", UUID=key)
    for action, count in (("GetFileSnapshotList", 1), ("GetCloneTaskList", 4)):
        assert [(await call(action, 0, user))["TotalCount"] for user in ("eve", "root")] == [0, count]

    assert (await call("GetCloneTasks", UUID=lazy))["TaskInfos"][0]["TaskStatus"] == 7
    assert (await call("GetCloneRefStatus", Source="/db"))["RefStatus"] == 1
    await call("CleanCloneTask", -17, UUID=lazy)
    await call("Flatten", UUID=lazy)
    await site.client.wait(lazy)
    assert not (await site.volumes())["/lazy"].dependent
    await call("CleanCloneTask", UUID=lazy)
    assert (await call("GetCloneTasks", UUID=lazy))["TotalCount"] == 0
    await call("DeleteSnapshot", UUID=backup)
    await until(lambda: not site.files("index/*"))


async def test_restore_of_the_metadata_stops_a_task_without_touching_its_volume(site: Site) -> None:
    await site.create("/db", image(0))
    old = await site.elect(pause := Pause(method="RenameVolume"))
    task = await old.manager.copy(ref("/db"), 0, TargetVolume(path="/new"))
    await until(lambda: pause.reached)
    await old.close()
    await site.mds.metadata.Restore(metadata_pb2.RestoreRequest(id=1, force=True))
    failed = await (await site.elect()).finish(task, check=False)
    assert "metadata was restored" in failed.error.what and failed.error.where in await site.volumes()


async def test_copy_into_another_pool_is_independent_of_its_source(site: Site, curve: Any) -> None:
    """This test comes last, because it leaves a pool without its chunkserver."""
    config = yaml.safe_load((site.layout.directory / "config/chunkserver1.yaml").read_text())
    address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    (disk := site.store / "disk").mkdir()
    config |= {"listen": address, "advertise": address, "http": http, "data": str(disk)}
    config |= dict.fromkeys(("name", "server", "zone", "pool"), "slow")
    (file := site.store / "slow.yaml").write_text(yaml.safe_dump(config))
    site.stack.callback(shutil.rmtree, disk)
    command = [sys.executable, "-m", DAEMON_MODULES["chunkserver"], "--config", file]
    site.stack.callback(site.stack.enter_context(subprocess.Popen(command)).kill)

    async def create_pool() -> Any:
        with suppress(errors.CurveError):
            request = mds_pb2.CreatePoolRequest(name="slow", replicas=1, copysets=1)
            return (await site.mds.topology.CreatePool(request)) is not None

    await until(create_pool)
    content = await site.create("/db", image(0, 63))
    await site.run_daemon(store=None)
    await asyncio.to_thread(curve, "volume", "clone", "/db", "/copy", "--pool", "slow")
    await site.mds.namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=ref("/db"), force=True))
    await site.check("/copy", content)
    assert (await site.volumes())["/copy"].pool == "slow"
    with pytest.raises(errors.FailedPrecondition, match="no store"):
        await site.client.list_backups()


async def test_tasks_are_exported_once_and_only_while_the_instance_is_active(site: Site) -> None:
    def exports() -> int:
        return [family.name for family in metrics.registry().collect()].count("curve_snapshotclone_tasks")

    etcd = EtcdClient(site.config().etcd)
    site.stack.push_async_callback(etcd.close)
    other = await site.elect()
    running = await site.run_daemon(election_ttl=3)
    assert exports() == 0
    await other.close()
    await until(lambda: exports() == 1)

    # The same process loses its term and wins the next one.
    await etcd.txn([], deletes=[(await etcd.get_prefix(SNAPSHOTCLONE_ELECTION + b"/"))[0][0].key])
    await until(lambda: read_candidates(etcd, SNAPSHOTCLONE_ELECTION))
    await site.client.list_backups()
    assert exports() == 1
    await running.cancel_and_wait()
    assert exports() == 0
