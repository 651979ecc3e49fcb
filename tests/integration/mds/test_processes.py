"""Test MDS processes: the volume lifecycle, failover under load, fencing, shutdown and an unavailable etcd."""

import asyncio
import itertools
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import CurveError, InUse, NotFound, NotLeader, Unauthenticated, Unavailable
from curve_storage.mds.topology.metadata_stamp import STAMP_INTERVAL
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import GiB
from tests.support.etcd_cluster import EtcdCluster
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(180)]
Trio = Any  # conftest.MdsTrio
Storage = Any


def ref(path: str) -> pb.VolumeRef:
    return pb.VolumeRef(path=path)


async def eventually(check: Any, timeout: float = 30) -> Any:
    deadline = time.monotonic() + timeout
    while True:
        found = await check()
        if found:
            return found
        if time.monotonic() >= deadline:
            raise WaitTimeout("did not happen in time")
        await asyncio.sleep(0.1)


async def test_volume_is_created_attached_fenced_and_deleted(trio: Trio, client: MdsClient, storage: Storage) -> None:
    created = await client.namespace.CreateVolume(
        pb.CreateVolumeRequest(path="/team/a", size=2 * GiB, owner="ann", create_parents=True), timeout=20
    )
    volume = created.volume.id
    attached = await client.namespace.AttachVolume(
        pb.AttachVolumeRequest(volume=ref("/team/a"), holder=holder_messages.for_node("n1")), timeout=20
    )
    opened = await client.namespace.OpenVolume(
        pb.OpenVolumeRequest(volume=ref("/team/a"), epoch=attached.epoch, rights=pb.RIGHTS_READ_WRITE), timeout=20
    )
    segment = await client.namespace.GetSegment(
        pb.GetSegmentRequest(volume_id=volume, offset=0, allocate=True, session=opened.session, epoch=opened.epoch),
        timeout=20,
    )
    assert len(segment.segment.chunks) == 64

    with pytest.raises(InUse, match="n1"):
        await client.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=ref("/team/a")), timeout=20)
    taken = await client.namespace.AttachVolume(
        pb.AttachVolumeRequest(volume=ref("/team/a"), holder=holder_messages.for_node("n2"), force=True), timeout=20
    )
    used = {(segment.segment.pool_id, chunk.copyset_id) for chunk in segment.segment.chunks}
    assert {key for (key, _), epoch in storage.groups.epochs.items() if epoch == taken.epoch} == used
    with pytest.raises(CurveError) as fenced:
        await client.namespace.RefreshSession(
            pb.RefreshSessionRequest(volume_id=volume, session=opened.session), timeout=20
        )
    assert fenced.value.code == "fenced"

    key = min(used)
    storage.groups.frozen.add(key)
    with pytest.raises(Unavailable, match=f"copyset {key[0]}/{key[1]}"):
        await client.namespace.AttachVolume(
            pb.AttachVolumeRequest(volume=ref("/team/a"), holder=holder_messages.for_node("n3"), force=True), timeout=3
        )
    storage.groups.frozen.clear()

    await client.namespace.ReleaseVolume(pb.ReleaseVolumeRequest(volume=ref("/team/a")), timeout=20)
    await client.namespace.DeleteVolume(pb.DeleteVolumeRequest(volume=ref("/team/a"), force=True), timeout=20)

    async def removed() -> bool:
        listed = await client.namespace.ListTrash(pb.ListTrashRequest(), timeout=20)
        return not listed.entries

    await eventually(removed)
    assert storage.groups.deleted[volume] == {chunk.id for chunk in segment.segment.chunks}
    with pytest.raises(NotFound):
        await client.namespace.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(id=volume)), timeout=20)


async def test_status_and_metrics_report_leader_and_chunkserver_health(
    trio: Trio, client: MdsClient, storage: Storage
) -> None:
    async def healthy() -> pb.StatusReply | None:
        status = await client.admin.GetStatus(pb.Empty(), timeout=20)
        return status if status.health == "healthy" and len(status.mds) == 3 else None

    status = await eventually(healthy)
    assert (status.chunkservers_online, status.copysets_healthy) == (3, 6)
    assert [m.leader for m in status.mds].count(True) == 1
    leader = await trio.leader(client)
    for member in trio.members:
        one = MdsClient([member.address])
        try:
            status = await one.admin.GetStatus(pb.Empty(), timeout=20)
            assert [m.address for m in status.mds if m.leader] == [leader.address]
            if member is not leader:
                code, metrics = await asyncio.to_thread(member.page, "/metrics")
                assert code == 200 and "curve_mds_leader 0.0" in metrics
        finally:
            await one.close()
        assert (await asyncio.to_thread(member.page, "/readyz"))[0] == 200
    assert "curve_mds_leader 1.0" in (await asyncio.to_thread(leader.page, "/metrics"))[1]

    await storage.chunkservers[0].stop()

    async def degraded() -> pb.StatusReply | None:
        found = await client.admin.GetStatus(pb.Empty(), timeout=20)
        return found if any(r.code == "chunkserver_unstable" for r in found.reasons) else None

    told = next(r for r in (await eventually(degraded)).reasons if r.code == "chunkserver_unstable")
    assert "server s-z0" in told.message and "Restart it" in told.message


async def test_mds_leader_kill_loses_no_acknowledged_volume_or_segment(
    trio: Trio, client: MdsClient, storage: Storage
) -> None:
    acknowledged: dict[str, int] = {}
    chunks: dict[int, tuple[int, int]] = {}
    stop = asyncio.Event()
    # Each phase may create only its share of the volumes, so that a fast machine leaves some for the later phases.
    limit = volumes_per_phase = 50

    async def load(worker: int) -> None:
        mine = trio.client()
        try:
            for number in itertools.count():
                if stop.is_set():
                    return
                path = f"/load/w{worker}-{number}"
                try:
                    reply = await mine.namespace.CreateVolume(
                        pb.CreateVolumeRequest(path=path, size=GiB, create_parents=True), timeout=30
                    )
                    acknowledged[path] = reply.volume.id
                    opened = await mine.namespace.OpenVolume(
                        pb.OpenVolumeRequest(volume=ref(path), rights=pb.RIGHTS_READ_WRITE), timeout=30
                    )
                    segment = await mine.namespace.GetSegment(
                        pb.GetSegmentRequest(
                            volume_id=reply.volume.id, allocate=True, session=opened.session, epoch=opened.epoch
                        ),
                        timeout=30,
                    )
                    for chunk in segment.segment.chunks:
                        owner = (reply.volume.id, chunk.copyset_id)
                        assert chunks.setdefault(chunk.id, owner) == owner, "a chunk id was given twice"
                except Unavailable:
                    # The request was not acknowledged, so there is nothing to verify.
                    continue
                while len(acknowledged) >= limit and not stop.is_set():
                    await asyncio.sleep(0.05)
        finally:
            await mine.close()

    workers = [asyncio.create_task(load(n)) for n in range(3)]
    try:
        for _ in range(2):
            before = len(acknowledged)
            await eventually(lambda before=before: asyncio.sleep(0, len(acknowledged) > before + 5))
            leader = await trio.leader(client)
            leader.end(signal.SIGKILL)
            await trio.leader(client)
            leader.start()
            limit += volumes_per_phase
        before = len(acknowledged)
        await eventually(lambda before=before: asyncio.sleep(0, len(acknowledged) > before + 5))
    finally:
        stop.set()
        results = await asyncio.gather(*workers, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    (await trio.leader(client)).end(signal.SIGKILL)
    await trio.leader(client)
    listed = await client.namespace.ListDirectory(pb.ListDirectoryRequest(path="/load"), timeout=30)
    present = {entry.path: entry.id for entry in listed.entries}
    assert {path: present.get(path) for path in acknowledged} == acknowledged, "acknowledged volumes are missing"
    assert len(set(present.values())) == len(present), "an id was given twice"
    for volume in {owner for owner, _ in chunks.values()}:
        reply = await client.namespace.GetSegment(pb.GetSegmentRequest(volume_id=volume), timeout=30)
        assert {c.id: (volume, c.copyset_id) for c in reply.segment.chunks} == {
            chunk: owner for chunk, owner in chunks.items() if owner[0] == volume
        }, "an acknowledged segment is missing"


async def test_paused_mds_leader_commits_nothing_after_resuming(
    trio: Trio, client: MdsClient, storage: Storage
) -> None:
    old = await trio.leader(client)
    direct = MdsClient([old.address])
    assert "curve_mds_volumes 0.0" in (await asyncio.to_thread(old.page, "/metrics"))[1]
    old.send(signal.SIGSTOP)
    try:

        async def other_leads() -> bool:
            try:
                return (await trio.leader(client)) is not old
            except TimeoutError:
                return False

        await eventually(other_leads)
        await client.namespace.CreateVolume(pb.CreateVolumeRequest(path="/new", size=GiB), timeout=20)
        late = asyncio.create_task(
            direct.namespace.CreateVolume(pb.CreateVolumeRequest(path="/late", size=GiB), timeout=3)
        )
        await asyncio.sleep(0.2)
    finally:
        old.send(signal.SIGCONT)
    await asyncio.gather(late, return_exceptions=True)
    await direct.close()
    listed = await client.namespace.ListDirectory(pb.ListDirectoryRequest(path="/"), timeout=20)
    paths = [entry.path for entry in listed.entries]
    # This can only happen if the client was redirected to the new leader.
    if "/late" in paths:
        assert not isinstance(late.exception(), CurveError)
    assert "/new" in paths

    async def only_leader_describes_cluster() -> bool:
        pages = [(await asyncio.to_thread(member.page, "/metrics"))[1] for member in trio.members]
        markers = ("curve_mds_leader 1.0", "curve_mds_volumes", "curve_mds_feature_level", "curve_disk_up")
        return sorted(sum(marker in page for marker in markers) for page in pages) == [0, 0, len(markers)]

    await eventually(only_leader_describes_cluster)


@pytest.mark.slow
async def test_leader_resumes_without_reloading_state_if_its_lease_survives_etcd_outage(
    make_trio: Any, tmp_path: Path
) -> None:
    """The outage lasts longer than the lease, but etcd resets every lease to its full TTL when it restarts."""
    with EtcdCluster(tmp_path) as etcd:
        pair = make_trio(etcd.endpoints, 2, election_ttl=5)
        pair.start()
        client = pair.client()
        leader = await pair.leader(client)
        await client.namespace.CreateDirectory(pb.CreateDirectoryRequest(path="/before"), timeout=20)
        # Let pending commits finish, because an unanswered commit would end the leader's term.
        await asyncio.sleep(2 * STAMP_INTERVAL)
        etcd.kill(0)

        async def refuses() -> bool:
            try:
                await client.call_instance(leader.address, "/curve.mds.v1.Admin/GetStatus", b"", 5)
            except NotLeader:
                return True
            return False

        await eventually(refuses)
        etcd.start(0)
        await client.namespace.CreateDirectory(pb.CreateDirectoryRequest(path="/after"), timeout=60)
        await client.close()
        assert sum(member.log.read_text().count("load_seconds") for member in pair.members) == 1
        assert "lease was renewed late but had not expired" in leader.log.read_text()


async def test_chunkserver_with_wrong_secret_is_rejected(trio: Trio, client: MdsClient, storage: Storage) -> None:
    chunkserver = storage.chunkservers[0]
    beat = chunkserver.heartbeat()
    beat.secret = "0" * 48
    with pytest.raises(Unauthenticated) as caught:
        await client.heartbeat.Report(beat, timeout=10)
    assert "identity file" in caught.value.todo
    claim = chunkserver.registration()
    claim.secret = ""
    with pytest.raises(Unauthenticated):
        await client.topology.RegisterChunkServer(claim, timeout=10)
    again = await client.topology.RegisterChunkServer(chunkserver.registration(), timeout=10)
    assert again.chunkserver_id == chunkserver.id


async def test_standby_mds_takes_over_promptly_after_sigterm(trio: Trio, client: MdsClient) -> None:
    leader = await trio.leader(client)
    started = time.monotonic()
    assert await asyncio.to_thread(leader.end, signal.SIGTERM) == 0
    took = time.monotonic() - started
    assert (await trio.leader(client)) is not leader
    # The target is 2 s; the margin allows for a busy machine.
    if took >= 10:
        raise WaitTimeout(f"the takeover took {took:.1f} s")


async def test_mds_without_etcd_reports_unready_and_keeps_retrying(make_trio: Any) -> None:
    port = free_ports(1)[0]
    lonely = make_trio([f"127.0.0.1:{port}"], 1)
    lonely.start()
    member = lonely.members[0]

    async def told() -> bool:
        try:
            code, text = await asyncio.to_thread(member.page, "/readyz")
        except OSError:
            return False
        return code == 503 and f"etcd does not answer at 127.0.0.1:{port}" in text

    await eventually(told, 60)
    assert (await asyncio.to_thread(member.page, "/healthz"))[0] == 200
    assert member.process is not None and member.process.poll() is None
    one = MdsClient([member.address])
    with pytest.raises((NotLeader, Unavailable)):
        await one.admin.GetStatus(pb.Empty(), timeout=2)
    await one.close()
    assert "Start etcd" in member.log.read_text()
    assert await asyncio.to_thread(member.end, signal.SIGTERM) == 0
