"""Tests that run CLI commands in this process, against the real MDS services on an in-memory cluster."""

import asyncio
import io
import json
import shlex
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from curve_storage import __version__
from curve_storage.cli import connect
from curve_storage.cli import main as cli
from curve_storage.cli.commands.topology import CHUNKSERVER_COLUMNS
from curve_storage.cli.lookup import find_mount
from curve_storage.cli.output import message_to_dict
from curve_storage.clock import ManualClock
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.api.backup_service import MetadataService
from curve_storage.mds.api.cluster_service import AdminService, ScheduleService, TopologyService
from curve_storage.mds.api.volume_service import NamespaceService
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state import restore_findings
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED
from curve_storage.proto import backups_pb2, filesystems_pb2, mds_pb2
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import GiB, MiB, format_quantity, parse_size
from tests.unit.mds.conftest import MiniCluster


class DirectStub:
    """A gRPC stub that calls a servicer directly."""

    def __init__(self, servicer: object) -> None:
        self._servicer = servicer

    def __getattr__(self, method: str) -> Any:
        context = SimpleNamespace(time_remaining=lambda: 1.0)
        return lambda request, timeout=None: getattr(self._servicer, method)(request, context)


class Site:
    """Runs `curve` commands against an in-memory MDS, and implements that MDS's `Leadership` interface."""

    def __init__(
        self, cluster: MiniCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.cluster = cluster
        self._monkeypatch = monkeypatch
        self._capsys = capsys

    def term(self) -> LeaderTerm:
        return self.cluster.term

    def leader(self) -> tuple[str, str]:
        return "m1", "127.0.0.1:6700"

    async def members(self) -> list[tuple[str, str]]:
        return [self.leader()]

    def curve(self, line: str, status: int = 0) -> str:
        """Run a command, check its exit status, and return its output and errors with runs of spaces collapsed."""
        self._capsys.readouterr()
        self._monkeypatch.setattr(sys, "argv", ["curve", *shlex.split(line)])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        captured = self._capsys.readouterr()
        assert (ended.value.code or 0) == status, captured.err
        return "\n".join(" ".join(each.split()) for each in (captured.out + captured.err).splitlines())

    def data(self, line: str) -> Any:
        return json.loads(self.curve(f"{line} -o json"))

    def admin_state(self, chunkserver: int) -> int:
        return self.cluster.term.context.tables.chunkservers[chunkserver].admin


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Site]:
    """Yield a cluster with three chunkservers and a pool. `asyncio.run` uses one event loop throughout the test."""
    config = MdsConfig(
        name="m1", advertise="127.0.0.1:6700", etcd=EtcdConfig(endpoints=["127.0.0.1:2379"]), keyring=tmp_path / "keys"
    )
    made = Site(MiniCluster(config, ManualClock()), monkeypatch, capsys)
    client = SimpleNamespace(
        namespace=DirectStub(NamespaceService(made)),
        topology=DirectStub(TopologyService(made)),
        schedule=DirectStub(ScheduleService(made)),
        admin=DirectStub(AdminService(made)),
        metadata=DirectStub(MetadataService(made, AsyncMock())),
        backup_locator=SimpleNamespace(Locate=AsyncMock(return_value=backups_pb2.LocateReply())),
        close=partial(asyncio.sleep, 0),
    )
    (tmp_path / "client.yaml").write_text("mds: ['127.0.0.1:6700']\n")
    monkeypatch.setenv("CURVE_CLIENT_CONFIG", str(tmp_path / "client.yaml"))
    monkeypatch.setattr(connect, "MdsClient", lambda *_, **__: client)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        monkeypatch.setattr(asyncio, "run", runner.run)
        runner.run(made.cluster.lead())
        runner.run(made.cluster.with_pool())
        yield made


@pytest.mark.medium
def test_throttle_changes_only_the_named_limits(site: Site) -> None:
    def limits(options: str) -> tuple[int, ...]:
        return tuple(site.data(f"volume throttle /a {options}")["throttle"].values())

    site.curve("volume create /a --size 1Gi")
    assert limits("--iops 100 --bandwidth 10Mi") == (100, 10 * MiB)
    assert limits("--iops 200") == (200, 10 * MiB)
    assert limits("") == (200, 10 * MiB)
    assert limits("--bandwidth 0") == (200, 0)
    assert limits("--bandwidth 1Mi") == (200, MiB)
    assert limits("--iops 0") == (0, MiB)


def test_extend_to_a_smaller_size_fails_and_to_the_same_size_succeeds(site: Site) -> None:
    site.curve("volume create /a --size 2Gi")
    assert "it is already larger, at 2 GiB" in site.curve("volume extend /a --size 1Gi", 5)
    assert site.data("volume extend /a --size 2Gi")["size"] == 2 * GiB


@pytest.mark.parametrize(("size", "suggested"), [("10G", "9537Mi"), ("100Ki", "1Mi")])
def test_invalid_size_is_answered_with_one_that_works(site: Site, size: str, suggested: str) -> None:
    assert f"Ask for {suggested}" in site.curve(f"volume create /a --size {size}", 2)
    site.curve(f"volume create /a --size {suggested}")


@pytest.mark.parametrize(("size", "text"), [(0, "0"), (1000, "1000"), (1536 * MiB, "1536Mi"), (1 << 40, "1Ti")])
def test_quantity_is_exact(size: int, text: str) -> None:
    assert format_quantity(size) == text and parse_size(text) == size


def test_epochs_appear_only_in_structured_output(site: Site) -> None:
    assert "epoch" not in site.curve("volume create /a --size 1Gi") and "epoch" in site.data("volume show /a")
    assert "EPOCH" not in site.curve("copyset list") and "epoch" in site.data("copyset list")[0]


def test_metaservers_are_listed_and_counted_separately(site: Site) -> None:
    assert "metaservers" not in site.curve("status")
    asyncio.run(site.cluster.add_disks(3, kind=mds_pb2.POOL_KIND_META))
    site.cluster.disks[3].up = False
    asyncio.run(site.cluster.beats(6))
    assert "chunkservers 3 of 3 online\nmetaservers 2 of 3 online" in site.curve("status")
    kinds = [line.split()[1] for line in site.curve("chunkserver list").splitlines()]
    assert kinds == ["KIND", *["chunkserver"] * 3, *["metaserver"] * 3]
    servers = site.curve("server list")
    assert "server-1 zone-1 default 1 of 1 online -" in servers and "server-4 zone-1 fs_meta - 0 of 1 online" in servers
    assert "metaserver 5 is being drained" in site.curve("chunkserver drain 5")


def test_status_labels_volumes_and_adds_up_rates_of_online_chunkservers(site: Site) -> None:
    assert "volumes none" in site.curve("status")
    site.curve("volume create /a --size 2Gi")
    heartbeat = convert.beat(mds_pb2.HeartbeatRequest(read_iops=10, write_iops=20, read_bps=MiB, write_bps=2 * MiB))
    for disk in site.cluster.disks:
        disk.state = replace(heartbeat, level=disk.state.level)
    asyncio.run(site.cluster.beats())
    site.cluster.lose(site.cluster.disks[0])
    asyncio.run(site.cluster.beats(6))
    text = site.curve("status")
    assert "volumes 1 with a total size of 2 GiB" in text
    assert "volume reads 20 IOPS, 2 MiB/s\nvolume writes 40 IOPS, 4 MiB/s" in text


def test_disabled_scheduler_is_a_notice_in_a_healthy_cluster(site: Site) -> None:
    site.curve("scheduler disable recover")
    head, notice = site.curve("status").splitlines()[:2]
    assert head.startswith("healthy") and notice.startswith("notice: the recover scheduler is disabled")
    site.curve(notice.partition("run: curve ")[2])
    assert site.data("status")["notices"] == []


def test_version_shows_the_client_even_without_a_cluster(site: Site) -> None:
    for disk in site.cluster.disks:
        disk.state = replace(disk.state, version="1.2.3" if disk.id == 1 else "1.3.0")
    asyncio.run(site.cluster.beats())
    assert f"client {__version__}\nmds leader {__version__}\nstorage daemons 1.2.3, 1.3.0" in site.curve("version")
    assert site.curve("version --config /nonexistent", 2).startswith(f"client {__version__}\nerror: ")
    assert site.curve("--version") == f"curve {__version__}"


@pytest.mark.medium
def test_pools_are_found_by_name_or_id(site: Site) -> None:
    other = asyncio.run(site.cluster.add_pool("other", copysets=2))
    assert f"other {other.id} block" in site.curve("pool list")
    assert [row["id"] for row in site.data("chunkserver list --pool other")] == [4, 5, 6]
    for text in ("other", other.id):
        assert [row["pool_id"] for row in site.data(f"copyset list --pool {text}")] == [other.id] * 2
    site.curve("scheduler rapid-leader --pool default")
    for line in ("copyset list --pool nothing", "copyset list --pool 99", "scheduler rapid-leader --pool nothing"):
        assert "curve pool list" in site.curve(line, 3)


@pytest.mark.medium
def test_chunkservers_are_found_by_id_address_or_unique_server_name(site: Site) -> None:
    asyncio.run(site.cluster.add_disks(1))
    for text in ("4", "10.0.0.4:8200", "server-4"):
        assert site.curve(f"chunkserver activate {text}").startswith("chunkserver 4 ")
        assert site.data(f"copyset list --chunkserver {text}") == []
    assert len(site.data("copyset list --chunkserver server-1")) == 6
    assert "curve chunkserver list" in site.curve("chunkserver drain server-9", 3)
    # Move the fourth disk to the server of the first.
    context = site.cluster.term.context
    asyncio.run(context.state.commit(msgspec.structs.replace(context.tables.chunkservers[4], server="server-1")))
    assert "ambiguous: it matches 1 (chunkserver at 10.0.0.1:8200), 4 (" in site.curve("chunkserver drain server-1", 2)
    assert site.admin_state(1) == site.admin_state(4) == READWRITE
    site.curve("chunkserver retire 4")
    assert site.admin_state(4) == RETIRED
    assert site.curve("chunkserver activate server-1").startswith("chunkserver 1 ")


def test_mounts_are_found_by_id_or_node_and_path() -> None:
    filesystem = filesystems_pb2.Filesystem(name="shared")
    for number, (node, path) in enumerate((("n1", "/a"), ("n2", "/a"), ("n2", "/b")), 10):
        filesystem.mounts.add(id=number, node=node, path=path)
    assert [find_mount(filesystem, text).id for text in ("n1", "000000000000000b", "n2:/b")] == [10, 11, 12]
    with pytest.raises(InvalidArgument, match="ambiguous"):
        find_mount(filesystem, "n2")
    with pytest.raises(NotFound, match="curve fs mounts shared"):
        find_mount(filesystem, "n3")


@pytest.mark.parametrize(("lost", "state"), [(False, "unstable"), (True, "lost")])
def test_disk_that_was_declared_lost_is_listed_as_lost(lost: bool, state: str) -> None:
    row = message_to_dict(mds_pb2.ChunkServer(online=mds_pb2.ONLINE_STATE_UNSTABLE, lost=lost))
    assert state == str(next(each for each in CHUNKSERVER_COLUMNS if each.title == "STATE").cell(row))


def test_drain_without_a_destination_is_refused_unless_forced(site: Site) -> None:
    refusal = site.curve("chunkserver drain 1", 5)
    assert "cannot drain chunkserver 1" in refusal and "6 of its copysets" in refusal
    assert site.admin_state(1) == READWRITE and site.data("status")["health"] == "healthy"
    site.curve(refusal.partition("run: curve ")[2])
    assert site.admin_state(1) == PENDING and " draining " in site.curve("chunkserver list")
    site.curve("chunkserver drain 1")


def test_drain_is_accepted_only_where_the_zone_has_another_chunkserver(site: Site) -> None:
    asyncio.run(site.cluster.add_disks(1))
    assert "in zone zone-2" in site.curve("chunkserver drain 2", 5)
    assert "curve chunkserver drain 1" in site.curve("chunkserver retire 1", 5)
    site.curve("chunkserver drain 1")
    asyncio.run(site.cluster.drive(80))
    site.curve("chunkserver retire 1")


def test_lost_chunkserver_can_be_drained_to_its_replacement(site: Site) -> None:
    site.cluster.lose(site.cluster.disks[0])
    asyncio.run(site.cluster.beats(20))
    site.curve("chunkserver drain 1", 5)
    asyncio.run(site.cluster.add_disks(1))
    site.curve("chunkserver drain 1")


def test_new_leader_does_not_claim_that_there_is_no_destination(site: Site) -> None:
    asyncio.run(site.cluster.add_disks(1))
    asyncio.run(site.cluster.lead())
    with pytest.raises(Unavailable, match="has just become leader"):
        asyncio.run(site.cluster.term.admin_states.set_state(1, PENDING, require_destination=True))


def test_drain_requested_by_the_operator_waits_for_a_destination(site: Site) -> None:
    request = mds_pb2.SetChunkServerStateRequest(chunkserver_id=1, admin=mds_pb2.ADMIN_STATE_PENDING)
    asyncio.run(DirectStub(TopologyService(site)).SetChunkServerState(request))
    assert site.admin_state(1) == PENDING


def test_accept_asks_before_it_gives_up_missing_data(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    context = site.term().context
    monkeypatch.setattr(sys, "stdin", io.StringIO("n\n"))
    asyncio.run(context.state.commit(restore_findings.pool_found(2, "b"), restore_findings.data_missing("a")))
    assert "Permanently give up" in site.curve("metadata accept", status=1)
    assert len(context.tables.findings) == 2
    site.curve("metadata accept 2")
    assert len(context.tables.findings) == 1
    site.curve("metadata accept --yes")
    assert not context.tables.findings


def test_accept_lists_the_file_system_that_still_needs_adopting(site: Site) -> None:
    findings = restore_findings.pool_found(2, "b"), restore_findings.filesystem_found(7, ())
    asyncio.run(site.term().context.state.commit(*findings))
    output = site.curve("metadata accept")
    assert "accepted 1 difference(s)" in output
    assert "curve metadata adopt-fs 7" in output
    assert "pool_found" not in output


def test_status_says_what_missing_data_blocks_and_what_accepting_it_costs(site: Site) -> None:
    asyncio.run(site.term().context.state.commit(restore_findings.data_missing("a")))
    (reason,) = site.term().health.evaluate()
    assert "I/O to unallocated space waits" in reason.message
    assert restore_findings.MISSING_REMEDY in reason.message


@pytest.fixture
def copy_volume(site: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Create the volume /a, and replace the call that makes a full copy."""
    volume = site.data("volume create /a --size 1Gi")
    call = AsyncMock(return_value=backups_pb2.Task(volume_id=int(volume["id"])))
    monkeypatch.setattr("curve_storage.cli.commands.clone.copy_volume", call)
    return call


def test_full_copy_into_a_missing_directory_is_refused(site: Site, copy_volume: AsyncMock) -> None:
    assert "--parents" in site.curve("volume clone /a /typo/x --pool default", status=3)
    copy_volume.assert_not_called()


@pytest.mark.parametrize("target", ["/x", "/existing/x", "/new/x --parents"])
def test_full_copy_starts_if_its_directory_exists_or_may_be_created(
    site: Site, copy_volume: AsyncMock, target: str
) -> None:
    site.curve("volume mkdir /existing")
    site.curve(f"volume clone /a {target} --pool default")
    copy_volume.assert_awaited_once()
