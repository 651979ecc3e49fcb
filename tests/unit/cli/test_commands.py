"""Tests for the requests and output of CLI commands, against a fake MDS."""

import asyncio
import io
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

from curve_storage import errors
from curve_storage.cli import exits
from curve_storage.cli import main as cli
from curve_storage.proto import mds_pb2, mds_pb2_grpc, snapshots_pb2, snapshots_pb2_grpc
from curve_storage.rpc.server import create_server, listen
from curve_storage.units import GiB


class FakeMds(mds_pb2_grpc.NamespaceServicer, mds_pb2_grpc.AdminServicer, mds_pb2_grpc.TopologyServicer):
    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.health = "degraded"
        self.asked = 0

    async def CreateVolume(self, request: Any, context: Any) -> mds_pb2.VolumeReply:
        self.requests.append(request)
        if request.path == "/full":
            raise errors.NoSpace("the pool has 1 GiB left", where="/full", todo="Add chunkservers")
        return mds_pb2.VolumeReply(volume=mds_pb2.Volume(id=5, path=request.path, size=request.size, epoch=1))

    async def ListDirectory(self, request: Any, context: Any) -> mds_pb2.ListDirectoryReply:
        self.requests.append(request)
        pages = {"": ["/a", "/b"], "/b": ["/c"]}
        found = pages[request.start_after]
        return mds_pb2.ListDirectoryReply(
            entries=[mds_pb2.Volume(id=n, path=p, size=GiB) for n, p in enumerate(found, 1)], more=len(found) == 2
        )

    async def GetStatus(self, request: Any, context: Any) -> mds_pb2.StatusReply:
        self.asked += 1
        return mds_pb2.StatusReply(
            cluster_id="c1",
            health="healthy" if self.health == "later" and self.asked >= 3 else "degraded",
            reasons=[mds_pb2.Reason(code="x", message="chunkserver 2 has been silent for 7 s")],
            mds=[mds_pb2.MdsMember(name="mds1", address="h:1", leader=True)],
            pools=[mds_pb2.Pool(id=1, name="default", replicas=3, copysets=24, copysets_healthy=23, capacity=4 * GiB)],
            chunkservers=3,
            chunkservers_online=2,
            copysets=24,
            copysets_available=24,
            copysets_healthy=23,
            feature_level=mds_pb2.FeatureLevel(level=1, next=2, note="chunkserver 3 (s3) must be upgraded first"),
        )

    async def RaiseFeatureLevel(self, request: Any, context: Any) -> mds_pb2.FeatureLevel:
        if self.health != "later":
            raise errors.FailedPrecondition("feature level 2 is not known to chunkserver 3 (s3)", todo="Upgrade it")
        return mds_pb2.FeatureLevel(level=2)


class FakeSnapshots(snapshots_pb2_grpc.SnapshotsServicer):
    """Has the snapshot /db@old. Like the MDS, it answers a repeated Create with success."""

    async def Create(self, request: Any, context: Any) -> snapshots_pb2.SnapshotList:
        return snapshots_pb2.SnapshotList(snapshots=[snapshots_pb2.Snapshot(volume_path="/db", name=request.name)])

    async def List(self, request: Any, context: Any) -> snapshots_pb2.SnapshotList:
        exists = (request.volume.path, request.name) == ("/db", "old")
        return await self.Create(request, context) if exists else snapshots_pb2.SnapshotList()


@pytest_asyncio.fixture
async def mds(tmp_path: Path) -> AsyncIterator[tuple[FakeMds, Path]]:
    fake = FakeMds()
    server = create_server()
    mds_pb2_grpc.add_NamespaceServicer_to_server(fake, server)
    mds_pb2_grpc.add_AdminServicer_to_server(fake, server)
    snapshots_pb2_grpc.add_SnapshotsServicer_to_server(FakeSnapshots(), server)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    config = tmp_path / "client.yaml"
    config.write_text(f"mds: ['127.0.0.1:{port}']\n")
    yield fake, config
    await server.stop(0)


async def curve(config: Path, *arguments: str) -> tuple[int, str, str]:
    """Run `curve` in this process and return its exit status, stdout and stderr."""

    def run() -> int:
        with pytest.raises(SystemExit) as ended:
            exits.run_program(lambda: cli.app([*arguments, "--config", str(config)], prog_name="curve"))
        return int(ended.value.code or 0)

    # By default, the fake MDS would log to the redirected output.
    with capture_logs(), redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        # The command starts its own event loop, while this one serves the fake MDS.
        code = await asyncio.to_thread(run)
    return code, out.getvalue(), err.getvalue()


@pytest.mark.medium
async def test_real_program_prints_only_the_error_and_exits_with_its_status(mds: tuple[FakeMds, Path]) -> None:
    arguments = ["volume", "create", "/full", "--size", "2Gi", "--config", str(mds[1])]
    command = [sys.executable, "-m", "curve_storage.cli.main", *arguments]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (7, "")
    assert done.stderr.splitlines() == ["error: /full: the pool has 1 GiB left", "  → Add chunkservers"]


async def test_volume_create_sends_given_options(mds: tuple[FakeMds, Path]) -> None:
    fake, config = mds
    code, out, _err = await curve(
        config, "volume", "create", "/a", "--size", "2Gi", "--iops", "100", "--bandwidth", "1Mi", "--label", "a=b",
        "-p", "-o", "json",
    )  # fmt: skip
    assert code == 0 and json.loads(out)["size"] == 2 * GiB
    request = fake.requests[0]
    assert request.path == "/a" and request.size == 2 * GiB and request.create_parents
    assert request.throttle.iops == 100 and request.throttle.bytes_per_second == 2**20
    assert dict(request.labels) == {"a": "b"}


async def test_snapshot_create_does_not_report_an_old_snapshot_as_new(mds: tuple[FakeMds, Path]) -> None:
    code, out, err = await curve(mds[1], "snapshot", "create", "/db@old")
    assert code and not out and "/db@old: a snapshot with this name exists" in err


async def test_snapshot_name_is_not_interpreted_as_markup(mds: tuple[FakeMds, Path]) -> None:
    code, out, _err = await curve(mds[1], "snapshot", "create", "/db@old[b]")
    assert code == 0 and "/db@old[b]" in out


async def test_mds_error_is_printed_with_remedy(mds: tuple[FakeMds, Path]) -> None:
    _fake, config = mds
    code, out, err = await curve(config, "volume", "create", "/full", "--size", "2Gi")
    assert (code, out) == (7, "")
    assert err.splitlines() == ["error: /full: the pool has 1 GiB left", "  → Add chunkservers"]


async def test_volume_list_reads_all_pages(mds: tuple[FakeMds, Path]) -> None:
    fake, config = mds
    code, out, _err = await curve(config, "volume", "list", "-o", "json")
    assert code == 0 and [row["path"] for row in json.loads(out)] == ["/a", "/b", "/c"]
    assert [request.start_after for request in fake.requests] == ["", "/b"]


@pytest.mark.medium
async def test_status_shows_health_and_reasons(mds: tuple[FakeMds, Path]) -> None:
    fake, config = mds
    code, out, _err = await curve(config, "status")
    assert code == 0
    assert out.split()[0] == "degraded" and "chunkserver 2 has been silent for 7 s" in out
    assert "2 of 3 online" in out and "23 of 24 healthy" in out and "mds1 h:1 (leader)" in out and "23/24" in out
    assert len(out.splitlines()) <= 25
    code, _out, _err = await curve(config, "status", "--wait", "0.5")
    assert code == 4
    fake.health = "later"
    fake.asked = 0
    code, out, _err = await curve(config, "status", "--wait", "20", "-o", "yaml")
    assert code == 0 and "health: healthy" in out


async def test_status_labels_capacity_as_after_replication(mds: tuple[FakeMds, Path]) -> None:
    _code, out, _err = await curve(mds[1], "status")
    assert "CAPACITY" in out and "USED" in out and "all replicas counted" not in out


async def test_feature_level_is_shown_and_raised(mds: tuple[FakeMds, Path]) -> None:
    fake, config = mds
    sentence = "the cluster is at feature level 1. Next is 2: chunkserver 3 (s3) must be upgraded first"
    assert await curve(config, "feature-level", "show") == (0, sentence + "\n", "")
    assert "1 (next is 2: chunkserver 3 (s3) must be upgraded first)" in (await curve(config, "status"))[1]
    code, _out, err = await curve(config, "feature-level", "raise")
    assert code == 5 and "→ Upgrade it" in err
    fake.health = "later"
    assert await curve(config, "feature-level", "raise") == (0, "the cluster is at feature level 2\n", "")


async def test_negative_purge_age_is_a_usage_error(mds: tuple[FakeMds, Path]) -> None:
    code, _out, err = await curve(mds[1], "volume", "purge", "--older-than", "-12", "--yes")
    assert code == 2 and "--older-than" in err and "Traceback" not in err
