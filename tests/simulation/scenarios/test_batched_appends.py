"""Test that a leader sends sequential writes to its slower follower in batches, and that no write suffers for it."""

import asyncio
import itertools
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.consensus.host import append_batcher
from curve_storage.consensus.host.append_batcher import MAX_DELAY_SECONDS, MAX_HELD_BYTES, MAX_LONE_WRITE_BYTES
from curve_storage.consensus.host.follower_choice import ACK_WAIT_SECONDS, PREFERENCE_SECONDS
from curve_storage.units import BLOCK_SIZE
from tests.simulation.cluster.administrator import Administrator, run_to_end
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.runtime.patches import simulated
from tests.simulation.scenarios.test_nearest_reads import LARGE, Site

NETWORK_SECONDS = 0.00002
FAST_DISK_SECONDS = 0.0001
SLOWER_DISK_SECONDS = 0.0008
NORMAL_WRITE_SECONDS = 0.002
"""The longest write with either of those disks. The simulator adds up to a millisecond to each sync."""
NEVER_LATE_DISK_SECONDS = 0.0018
"""A disk that makes most writes take longer than that, but less than ACK_WAIT_SECONDS."""


class FastSite(Site):
    """A copyset on a fast network with steady disks. The leader prefers `far`, and sends batches to `near`."""

    def __init__(self, admin: Administrator) -> None:
        super().__init__(admin)
        self.syncs: Counter[StorageMachine] = Counter()
        self.device: BlockVolume
        self.last_written = b""
        self._numbers = itertools.count(1)
        self.world.network.delay = lambda: NETWORK_SECONDS
        self.set_disk(self.leader, FAST_DISK_SECONDS)
        self.set_disk(self.far, FAST_DISK_SECONDS)
        self.set_disk(self.near, SLOWER_DISK_SECONDS)

    def set_disk(self, machine: StorageMachine, *seconds: float) -> None:
        """Make a machine's disk operations take these times in turn."""
        times = itertools.cycle(seconds)

        def disk_delay() -> float:
            self.syncs[machine] += 1
            return next(times)

        machine.process.disk_delay = disk_delay

    async def write(self, count: int) -> list[float]:
        """Write new contents to the first block `count` times, and return the duration of each write."""
        durations = []
        for number in itertools.islice(self._numbers, count):
            self.last_written = number.to_bytes(4) * (BLOCK_SIZE // 4)
            began_at = self.now
            await self.device.write(0, self.last_written)
            durations.append(self.now - began_at)
        return durations

    async def write_until_near_lags(self) -> None:
        metrics = self.leader.host.metrics
        for _ in range(200):
            batched_before = metrics.counted_batched
            await self.write(1)
            # The slower disk alone can cause such a lag too.
            if self.lag_of(self.near) >= 4 and metrics.counted_batched > batched_before:
                return
        raise AssertionError("the slower follower does not get batches")

    def lag_of(self, follower: StorageMachine) -> int:
        """Return how many of the leader's entries a follower has not acknowledged."""
        match = self.leader.host.status(self.group).match
        return max(match.values()) - match[follower.host.member_id]

    async def expect_last_write(self) -> None:
        assert bytes(await self.device.read(0, BLOCK_SIZE)) == self.last_written


def run(scenario: Callable[[FastSite], Awaitable[None]], seed: int = 5) -> None:
    """Run a scenario from a moment at which the leader holds writes back from `near`."""

    async def prepare_and_run(admin: Administrator) -> None:
        await admin.create("/v", "aa..")
        await asyncio.sleep(3)
        site = FastSite(admin)
        site.device = await site.open()
        await site.write_until_near_lags()
        await scenario(site)

    world = World(seed)
    world.storm = False
    # A full WAL would delay writes too.
    world.log_segments = (64,)
    world.chunkservers += [StorageMachine(world, number + 1) for number in range(3)]
    run_to_end(Administrator(world, prepare_and_run, copysets=1), simulated(world))


def count_slow(durations: list[float]) -> int:
    return sum(each > NORMAL_WRITE_SECONDS for each in durations)


def test_slower_follower_syncs_once_for_many_writes() -> None:
    async def scenario(site: FastSite) -> None:
        site.syncs.clear()
        assert count_slow(await site.write(100)) == 0
        assert site.syncs[site.far] >= 100
        assert site.syncs[site.near] <= 25

    run(scenario)


def test_last_writes_reach_the_third_disk_soon() -> None:
    async def scenario(site: FastSite) -> None:
        # A heartbeat would also send them, but cannot do so every time.
        for _ in range(5):
            await site.write_until_near_lags()
            await asyncio.sleep(MAX_DELAY_SECONDS + NORMAL_WRITE_SECONDS)
            assert site.lag_of(site.near) == 0

    run(scenario)


def test_follower_that_gets_batches_lags_by_a_limited_number_of_bytes() -> None:
    async def scenario(site: FastSite) -> None:
        size = MAX_LONE_WRITE_BYTES - BLOCK_SIZE
        await asyncio.sleep(MAX_DELAY_SECONDS / 2)
        lags = []
        for _ in range(60):
            await site.device.write(0, bytes(size))
            lags.append(site.lag_of(site.near))
        # One batch may be on its way to the disk while the next one is held. The first lags include smaller writes.
        writes_per_batch = -(-MAX_HELD_BYTES // size)
        assert writes_per_batch <= max(lags[10:]) <= 3 * writes_per_batch

    run(scenario)


FAULTS: dict[str, Callable[[FastSite], None]] = {
    "slow disk": lambda site: site.set_disk(site.far, 0.01),
    "hung disk": lambda site: site.far.process.hang(True),
    "crash": lambda site: site.world.kill(site.far.process, power=True, silent=60.0),
    "broken link": lambda site: site.world.network.set_cut({(site.far.process.name, site.leader.process.name)}),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_of_the_preferred_follower_delays_one_write_briefly(fault: str) -> None:
    async def scenario(site: FastSite) -> None:
        FAULTS[fault](site)
        durations = await site.write(100)
        assert count_slow(durations) == 1
        assert max(durations) <= ACK_WAIT_SECONDS + NORMAL_WRITE_SECONDS

    run(scenario)


def test_preferred_follower_that_becomes_slightly_slower_is_replaced() -> None:
    async def scenario(site: FastSite) -> None:
        site.set_disk(site.far, NEVER_LATE_DISK_SECONDS)
        site.set_disk(site.near, FAST_DISK_SECONDS)
        assert count_slow(await site.write(100)) <= 10

    run(scenario)


def test_followers_that_are_often_slow_but_never_late_hardly_slow_writes_down() -> None:
    counts = []

    async def scenario(site: FastSite) -> None:
        # Relying on either follower all the time would delay about one write in five.
        site.set_disk(site.far, *[FAST_DISK_SECONDS] * 4, NEVER_LATE_DISK_SECONDS)
        site.set_disk(site.near, *[FAST_DISK_SECONDS] * 5, NEVER_LATE_DISK_SECONDS)
        counts.append(count_slow(await site.write(400)))

    # The count depends on how the two disks' cycles happen to overlap, so one schedule says little.
    for seed in range(1, 6):
        run(scenario, seed)
    assert statistics.median(counts) <= 40


def test_followers_are_compared_again_after_a_second() -> None:
    async def scenario(site: FastSite) -> None:
        # The preferred follower stays as fast as it was, so nothing but time ends its preference.
        site.set_disk(site.near, FAST_DISK_SECONDS)
        await asyncio.sleep(1.1 * PREFERENCE_SECONDS)
        site.syncs.clear()
        await site.write(20)
        assert site.syncs[site.near] >= 15

    with pytest.MonkeyPatch.context() as patch:
        # A write that happens to queue behind another sync must not end the preference instead.
        patch.setattr(append_batcher, "ACK_WAIT_SECONDS", 3 * ACK_WAIT_SECONDS)
        run(scenario)


def test_erratic_followers_delay_few_writes() -> None:
    async def scenario(site: FastSite) -> None:
        # Relying on either follower all the time would delay about one write in twelve.
        site.set_disk(site.far, *[FAST_DISK_SECONDS] * 10, 0.004)
        site.set_disk(site.near, *[FAST_DISK_SECONDS] * 12, 0.004)
        delayed = [each for each in await site.write(300) if each > ACK_WAIT_SECONDS]
        assert len(delayed) <= 15

    run(scenario)


def test_followers_with_slow_disks_both_get_each_write_at_once() -> None:
    async def scenario(site: FastSite) -> None:
        # Whichever follower the leader relied on alone would sometimes be the slower one.
        site.set_disk(site.near, 0.004, 0.006)
        site.set_disk(site.far, 0.006, 0.004)
        await site.write(5)
        batched = site.leader.host.metrics.batched
        await asyncio.sleep(2.5)
        before = batched.collect()[0].samples[0].value
        await site.write(100)
        await asyncio.sleep(2.5)
        assert batched.collect()[0].samples[0].value == before

    run(scenario)


def test_slow_disk_of_the_leader_adds_only_its_own_latency() -> None:
    async def scenario(site: FastSite) -> None:
        site.set_disk(site.leader, 0.008)
        assert max(await site.write(50)) <= 0.008 + NORMAL_WRITE_SECONDS

    run(scenario)


def test_leader_with_a_hung_disk_is_replaced() -> None:
    async def scenario(site: FastSite) -> None:
        site.leader.process.hang(True)
        assert max(await site.write(3)) < 4.0
        await site.expect_last_write()

    run(scenario)


def test_follower_that_gets_batches_serves_a_read_of_the_last_write_at_once() -> None:
    async def scenario(site: FastSite) -> None:
        for _ in range(10):
            await site.write_until_near_lags()
            bytes_before = site.bytes_read("node")
            began_at = site.now
            data = await site.device.read(0, LARGE)
            assert site.now - began_at <= 2 * NORMAL_WRITE_SECONDS
            assert bytes(data[:BLOCK_SIZE]) == site.last_written
            assert site.bytes_read("node") == bytes_before + LARGE

    run(scenario)


def test_leadership_passes_to_the_follower_that_gets_batches() -> None:
    async def scenario(site: FastSite) -> None:
        successor = site.near.host.member_id
        site.leader.process.loop.later(0, partial(site.leader.host.transfer_leader, site.group, successor))
        await site.write(20)
        assert site.near.host.status(site.group).leader == successor
        await site.expect_last_write()

    run(scenario)


@pytest.mark.parametrize("survivor", ["leader", "far"])
def test_write_that_one_follower_lacks_survives_power_loss_and_a_lost_disk(survivor: str) -> None:
    async def scenario(site: FastSite) -> None:
        for machine in site.world.chunkservers:
            site.world.kill(machine.process, power=True)
        for machine in site.near, getattr(site, survivor):
            site.world.scheduler.later(1.0, machine.process.start)
        await site.expect_last_write()

    run(scenario)


CHECKS: dict[str, Callable[[], None]] = {
    "batches": test_slower_follower_syncs_once_for_many_writes,
    "last writes": test_last_writes_reach_the_third_disk_soon,
    "large batches": test_follower_that_gets_batches_lags_by_a_limited_number_of_bytes,
    "slow disk": partial(test_fault_of_the_preferred_follower_delays_one_write_briefly, "slow disk"),
    "compared again": test_followers_are_compared_again_after_a_second,
    "never late": test_followers_that_are_often_slow_but_never_late_hardly_slow_writes_down,
    "erratic": test_erratic_followers_delay_few_writes,
    "slow disks": test_followers_with_slow_disks_both_get_each_write_at_once,
    "read after write": test_follower_that_gets_batches_serves_a_read_of_the_last_write_at_once,
}
"""The scenarios that detect each mutation in `tests.simulation.mutations.batched_appends`."""
