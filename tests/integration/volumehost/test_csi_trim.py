"""Test how trims cope with restarts, unstaging and hung volumes, with file-backed volumes."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from curve_csi.block import trim
from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_storage.clock import ManualClock
from curve_storage.units import GiB, MiB
from tests.integration.volumehost import test_csi_staging
from tests.integration.volumehost.conftest import until
from tests.integration.volumehost.test_csi_staging import Staging

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]
WEEK = 604800
staging = test_csi_staging.staging


class Trims:
    """Creates trimmers that share a state file and a clock, like successive processes of a node plugin."""

    def __init__(self, staging: Staging) -> None:
        self.staging = staging
        self.clock = ManualClock()
        self.state = staging.folder / "trim.json"
        self.host = VolumeHostClient(str(staging.node.root / "host.sock"))

    def restart(self) -> trim.Trimmer:
        return trim.Trimmer(self.host, self.staging.service.trim_gate, WEEK, self.state, self.clock)

    async def make_due(self) -> trim.Trimmer:
        await self.restart().trim_due()
        self.clock.advance(WEEK)
        return self.restart()

    def count_discards(self, volume: int) -> Callable[[], int]:
        """Return a function that gives the bytes that the volume's device has discarded since this call."""
        path = Path("/sys/block", Path(self.staging.node.one(volume).device).name, "stat")
        before = int(path.read_text().split()[13])
        return lambda: 512 * (int(path.read_text().split()[13]) - before)

    @contextmanager
    def hung(self, volume: int) -> Iterator[None]:
        pid = self.staging.node.one(volume).pid
        assert pid
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


@pytest.fixture
async def trims(staging: Staging) -> AsyncIterator[Trims]:
    made = Trims(staging)
    yield made
    await made.host.close()


async def test_trim_continues_after_a_restart_and_is_not_repeated(staging: Staging, trims: Trims) -> None:
    staging.node.create(1, 6 * GiB)
    await staging.stage(1, "xfs")
    trims.state.write_bytes(b"\xffcorrupt")
    running = asyncio.create_task((await trims.make_due()).trim_due())
    discarded = trims.count_discards(1)
    await asyncio.to_thread(until, lambda: discarded() > 3 * GiB, "half is trimmed")
    running.cancel()
    assert b'"offset":0' not in trims.state.read_bytes()
    discarded = trims.count_discards(1)
    for _ in range(2):
        await trims.restart().trim_due()
    assert GiB / 2 < discarded() < 5.5 * GiB


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_trim_ends_with_the_file_system_and_skips_read_only_mounts(
    staging: Staging, trims: Trims, kind: str
) -> None:
    await staging.stage(1, kind)
    await staging.stage(2, kind, flags="ro")
    os.truncate(staging.node.devices / "1", 3 * GiB)
    await trims.host.resize(1, 3 * GiB)
    first, second = trims.count_discards(1), trims.count_discards(2)
    await (await trims.make_due()).trim_due()
    assert first() > 200 * MiB and second() == 0
    assert trims.state.read_text().count('"offset":0') == 2


async def test_unstage_interrupts_a_running_trim(staging: Staging, trims: Trims) -> None:
    await staging.stage(1)
    trimmer = await trims.make_due()
    path = str(staging.path(1))
    with trims.hung(1):
        running = asyncio.create_task(trimmer.trim_due())
        await asyncio.to_thread(until, lambda: "fstrim" in mounts.describe_users(path), "fstrim runs")
        unstaging = asyncio.create_task(staging.unstage(1))
        await asyncio.sleep(0.1)
    await asyncio.gather(running, unstaging)
    assert staging.attached() == []
    await staging.stage(1)
    discarded = trims.count_discards(1)
    await trimmer.trim_due()
    assert discarded() > 200 * MiB


async def test_hung_volume_does_not_stop_other_trims_and_is_retried(
    staging: Staging, trims: Trims, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim, "RANGE_TIMEOUT_SECONDS", 1.0)
    for volume in (1, 2):
        await staging.stage(volume)
    trimmer = await trims.make_due()
    first = trims.count_discards(1)
    second = trims.count_discards(2)
    with trims.hung(1):
        await trimmer.trim_due()
        assert first() == 0 and second() > 200 * MiB
    staging.node.healthy(1)
    trims.clock.advance(3600)
    await trimmer.trim_due()
    assert first() > 200 * MiB
