"""Test the clones and the background work of the MDS that are unfinished when a lagging survivor takes over."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from curve_storage.cli.connect import snapshot_ref, volume_ref
from curve_storage.errors import DeadlineExceeded, Unavailable
from curve_storage.mds.rescue import volumes
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.mds.snapshots import retirement
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.proto import mds_pb2, snapshots_pb2
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.scenarios.test_backups_during_rescue import Gate
from tests.simulation.scenarios.test_rescue import Rescuer, run

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
Action = Callable[[], Awaitable[object]]


async def rescue_slowly(site: Rescuer, missed: Action, outage: Action | None, before_repair: Action) -> None:
    """Rescue the pool, and run `before_repair` after the takeover. With many volumes, a repair can take that long."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VolumeRescue, "_repair", lambda *_: asyncio.sleep(0))
        rescuing = asyncio.ensure_future(site.rescue_after(missed, outage))
        await site.until("the survivor has taken over", site.taken_over)
        await before_repair()
    await rescuing


async def let_cleaner_run() -> None:
    await asyncio.sleep(25)


async def clone_and_settle(site: Rescuer, path: str) -> None:
    await site.clone("/v", path)
    await site.settle()


async def request_clone(site: Rescuer, snapshot: str, path: str) -> None:
    """Request a clone once, as a provisioner that will ask again."""
    request = snapshots_pb2.CloneRequest(source=snapshot_ref(snapshot), target=mds_pb2.CreateVolumeRequest(path=path))
    with suppress(Unavailable, DeadlineExceeded):
        await site.mds.snapshots.Clone(request, timeout=2)


def test_flattening_waits_until_the_survivor_has_the_clone_that_it_missed() -> None:
    async def scenario(site: Rescuer) -> None:
        async def flatten() -> None:
            with suppress(Unavailable, DeadlineExceeded):
                await site.mds.snapshots.Flatten(volume_ref("/clone"), timeout=2)

        await site.create("/v", "abcd")
        await rescue_slowly(site, partial(clone_and_settle, site, "/clone"), flatten, let_cleaner_run)
        await site.settle()
        await site.expect({"/clone": "abcd"})
        await site.check_nothing_leaks()

    run(scenario)


def test_purged_volume_keeps_its_data_until_the_survivor_has_its_snapshots_and_clones() -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.clone("/v", "/clone")
            await site.snapshot("/v@kept")
            await site.settle()

        async def purge() -> None:
            request = mds_pb2.DeleteVolumeRequest(volume=volume_ref("/v"), force=True, keep_snapshots=True)
            with suppress(Unavailable, DeadlineExceeded):
                await site.mds.namespace.DeleteVolume(request, timeout=2)

        await site.create("/v", "abcd")
        await rescue_slowly(site, missed, purge, let_cleaner_run)
        await site.settle()
        await site.expect({"/clone": "abcd", "/v@kept": "abcd"})
        await site.check_nothing_leaks()

    run(scenario)


def test_clone_that_was_requested_during_the_outage_is_reported() -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.write("/v", "wxyz")
            await site.snapshot("/v@missed")

        await site.create("/v", "abcd")
        await site.rescue_after(missed, partial(request_clone, site, "/v@missed", "/clone"))
        await site.settle()
        await site.expect({"/clone": "abcd"})
        await site.accept("/clone")

    run(scenario)


def test_clone_waits_for_the_repair_of_its_source() -> None:
    async def scenario(site: Rescuer) -> None:
        async def clone_and_write() -> None:
            await retry_until_ready(partial(site.clone, "/twin", "/early"))
            await site.write("/early", "x...")

        async def start_clone() -> None:
            cloning.append(asyncio.ensure_future(clone_and_write()))
            # The pool has no room for a clone until the new disks have joined it.
            await asyncio.sleep(25)

        cloning: list[asyncio.Future[None]] = []
        await site.create("/v", "abcd")
        await rescue_slowly(site, partial(clone_and_settle, site, "/twin"), None, start_clone)
        await cloning[0]
        await site.expect({"/twin": "abcd", "/early": "xbcd"})
        await site.accept("/early")

    run(scenario)


def test_request_that_is_waiting_for_a_leader_discards_nothing_after_the_takeover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.snapshot("/v@kept")
            await site.delete("/v", keep_snapshots=True)
            await gate.reached.wait()

        async def send() -> None:
            gate.opened.set()

        monkeypatch.setattr(retirement, "_TIMEOUT_SECONDS", 60)
        gate = Gate(monkeypatch, retirement, "chunks_by_copyset")
        await site.create("/v", "abcd")
        await rescue_slowly(site, missed, send, let_cleaner_run)
        await site.expect({"/v@kept": "abcd"})

    run(scenario)


def test_cut_from_before_the_rescue_does_not_drop_the_snapshot_of_a_missed_clone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await site.snapshot("/v@unrelated")
            await clone_and_settle(site, "/clone")
            gates.append(Gate(monkeypatch, Cuts, "send"))
            await site.delete("/v@unrelated")
            await gates[0].reached.wait()

        async def send() -> None:
            gates[0].opened.set()
            await asyncio.sleep(5)

        gates: list[Gate] = []
        await site.create("/v", "abcd")
        await rescue_slowly(site, missed, None, send)
        await site.expect({"/clone": "abcd"})
        await site.check_nothing_leaks()

    run(scenario)


def test_snapshot_that_is_requested_between_two_fences_does_not_empty_a_missed_clone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With many volumes, a source is fenced in an earlier batch than its clone."""

    async def scenario(site: Rescuer) -> None:
        monkeypatch.setattr(volumes, "_CONCURRENT_VOLUMES", 1)
        gate = Gate(monkeypatch, VolumeRescue, "_fence_volume", free=1)
        await site.create("/v", "abcd")
        rescuing = asyncio.ensure_future(site.rescue_after(partial(clone_and_settle, site, "/clone")))
        await gate.reached.wait()
        taking = asyncio.ensure_future(retry_until_ready(partial(site.snapshot, "/v@early")))
        # The request first tries to measure the volume's snapshots.
        await asyncio.sleep(4)
        gate.opened.set()
        await rescuing
        await taking
        await site.expect({"/v@early": "abcd", "/clone": "abcd"})

    run(scenario)


def test_rollback_and_deletions_before_the_repair_keep_a_missed_clone() -> None:
    async def scenario(site: Rescuer) -> None:
        async def missed() -> None:
            await clone_and_settle(site, "/clone")
            await site.snapshot("/clone@first")

        async def change() -> None:
            with suppress(Unavailable, DeadlineExceeded):
                await site.mds.snapshots.Rollback(snapshots_pb2.RollbackRequest(snapshot=snapshot_ref("/clone@first")))
            await site.delete("/v")
            await site.delete("/clone@first")
            await let_cleaner_run()

        await site.create("/v", "abcd")
        await rescue_slowly(site, missed, None, change)
        await site.settle()
        await site.expect({"/clone": "abcd"})
        await site.check_nothing_leaks()

    run(scenario)
