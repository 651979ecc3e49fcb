"""Rescue either site of a replication at random moments between writes, outages and changes of role.

Set CURVE_RESCUE_SEEDS to a list such as "8,9,10" to run other seeds.
"""

import os
import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import pytest

from curve_storage.errors import NotFound, PoolFull
from curve_storage.model.standby_content import PointId
from curve_storage.proto import replications_pb2 as pb
from curve_storage.proto import snapshots_pb2
from curve_storage.snapshotclone.replication import promotion
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.units import BLOCK_SIZE
from tests.simulation.cluster.administrator import OFFSETS
from tests.simulation.cluster.two_sites import Site
from tests.simulation.scenarios.test_replication import (
    FIRST,
    heal,
    replicating,
    small_objects,  # noqa: F401
    withhold_last_object,
)
from tests.simulation.scenarios.test_replication_rescue import accept, get_local, rescue, stop_survivor

pytestmark = [pytest.mark.timeout(1800), pytest.mark.slow]
SEEDS = [int(each) for each in os.environ.get("CURVE_RESCUE_SEEDS", "3,5,7").split(",")]
Contents = dict[str, str]


@dataclass
class History:
    """What has happened at one site.

    Attributes:
        contents: What its volumes must contain while it is the primary, and in its final point.
        damaged: The points that it had during its rescue.
        checked: The points that have been read at this site.
        embargoed: Its own points that must not reach the other site, because its rescue is not accepted.
    """

    contents: Contents = field(default_factory=lambda: dict(FIRST))
    is_lagging: bool = False
    was_rescued: bool = False
    is_reported: bool = False
    damaged: set[PointId] = field(default_factory=set)
    checked: set[PointId] = field(default_factory=set)
    embargoed: set[PointId] = field(default_factory=set)


class Scenario:
    """Random steps of an administrator and of the hardware, with a check of both sites' points after each."""

    def __init__(self, seed: int, a: Site, b: Site) -> None:
        self.rng = random.Random(seed)
        self.primary, self.standby = a, b
        self.histories = {a: History(), b: History()}
        self.possible: dict[PointId, list[Contents]] = defaultdict(list)
        """What the author's volumes have contained while each point was being taken."""
        self.known_before: set[PointId] = set()
        """The points that were complete before the present change of contents began."""
        self.promoted_from: PointId
        self.taking: dict[PointId, Site] = {}
        self.doubtful: set[PointId] = set()
        """The points that a rescue has damaged at their author, and that may be sent because it was accepted."""
        self.letters = iter("bcdefghijklmnopqrstuvwxyzBCDEFGHIJKLMNOPQRSTUVWXYZ0123456789")
        self.is_split = False
        self.is_moving = False

    def watch_points(self, monkeypatch: pytest.MonkeyPatch) -> None:
        take_point = LocalVolumes.take_point

        async def take_and_note(local: LocalVolumes, point: PointId, *arguments: object, **options: object) -> None:
            if point.author == local.record.settings.id:
                site = next(each for each in self.histories if each.service.context is local.context)
                history = self.histories[site]
                self.taking[point] = site
                self.possible[point].append(dict(history.contents))
                if history.is_reported:
                    history.embargoed.add(point)
            try:
                await take_point(local, point, *arguments, **options)  # type: ignore[arg-type]
            finally:
                self.taking.pop(point, None)

        async def promote_and_note(local: LocalVolumes, point: PointId, *, term: int) -> bool:
            self.promoted_from = point
            return await promote(local, point, term=term)

        promote = promotion.promote
        monkeypatch.setattr(promotion, "promote", promote_and_note)
        monkeypatch.setattr(LocalVolumes, "take_point", take_and_note)

    # ---- The oracle

    def check(self) -> None:
        """Check each point once at each site, unless a rescue of that site has reported it."""
        for site, history in self.histories.items():
            site.status()
            local = get_local(site)
            for point, found in sorted(local.points.items()):
                if point in history.checked | history.damaged or point not in self.possible:
                    continue
                history.checked.add(point)
                assert point not in self.histories[self._other(site)].embargoed, f"{point} was sent too early"
                with suppress(NotFound):
                    contents = {
                        found.get_key(each): site.do(site.admin.read(f"{each.volume_path}@{each.name}"))
                        for each in found.snapshots.values()
                    }
                    is_unknown = point in self.doubtful or {} in self.possible[point]
                    assert is_unknown or contents in self.possible[point], (point, self.possible[point])

    def _other(self, site: Site) -> Site:
        return self.standby if site is self.primary else self.primary

    def _note_promotion(self, site: Site) -> PointId:
        """Check that a new primary has the contents of the point from which it was promoted, and return that."""
        history = self.histories[site]
        point = self.promoted_from
        contents = site.read()
        if point in self.possible and point not in history.damaged | self.doubtful and {} not in self.possible[point]:
            assert contents in self.possible[point], (point, contents, self.possible[point])
        self._learn(site, contents)
        self.primary, self.standby = site, self._other(site)
        return point

    def _learn(self, site: Site, contents: Contents) -> None:
        """Record a site's contents after a rescue or a promotion. It may have taken points of them already."""
        self.histories[site].contents = contents
        for point in self.possible.keys() - self.known_before:
            if point.author == get_local(site).record.settings.id:
                self.possible[point].append(dict(contents))

    # ---- Steps

    def write(self) -> None:
        site = self.rng.choice([self.primary, self.standby]) if self.is_split else self.primary
        for _ in range(3 if site.status().role == pb.ROLE_PRIMARY else 0):
            key, index = self.rng.choice(list(FIRST)), self.rng.randrange(len(OFFSETS))
            letter = "." if self.rng.random() < 0.2 else next(self.letters, "!")
            history = self.histories[site]
            before = history.contents
            after = before | {key: before[key][:index] + letter + before[key][index + 1 :]}
            self.known_before = set(self.possible) - self.taking.keys()
            device = site.do(site.admin.open(site.path(key)))
            if letter == ".":
                site.do(device.discard(OFFSETS[index], BLOCK_SIZE))
            else:
                site.do(device.write(OFFSETS[index], letter.encode() * BLOCK_SIZE))
            self._learn(site, after)
            site.do(device.close())

    def idle(self) -> None:
        self.primary.sleep(self.rng.choice([0.3, 2, 6]))

    def drill(self) -> None:
        """Clone a volume of the standby's last point, and keep the clone, so that it outlives that point."""
        site = self.standby
        if self.is_split:
            return
        source = f"{site.path('data')}@{site.status().last_point.snapshot}"
        # A rescued pool has no capacity until its new disks have joined.
        with suppress(NotFound, PoolFull):
            expected = site.do(site.admin.read(source))
            clone = site.do(site.admin.clone(source, "/drill"))
            assert site.do(site.admin.read(clone.path)) == expected

    def disturb(self) -> None:
        site = self.rng.choice([self.primary, self.standby])
        match self.rng.choice(["restart", "outage", "withhold"]):
            case "restart":
                site.stop()
                site.start()
            case "outage":
                site.store.away = True
            case "withhold":
                withhold_last_object(self.standby)

    def heal(self) -> None:
        for site in self.histories:
            site.store.away = False
            heal(site)

    def advance_rescue(self, site: Site) -> None:
        """Take a site to the next stage: its survivor lags, it is rescued, or that is accepted."""
        history = self.histories[site]
        if history.is_reported:
            if self.rng.random() < 0.7:
                # Give a damaged point the chance to reach the other site.
                self.heal()
                site.sleep(8)
            self.check()
            self.doubtful |= {each for each in history.damaged if each.author == get_local(site).record.settings.id}
            history.is_reported = False
            history.embargoed.clear()
            accept(site)
        elif history.is_lagging:
            self._rescue(site)
        elif not history.was_rescued:
            stop_survivor(site)
            history.is_lagging = True

    def _rescue(self, site: Site) -> None:
        history = self.histories[site]
        self.known_before = set(self.possible) - self.taking.keys()
        rescue(site)
        history.is_lagging, history.was_rescued, history.is_reported = False, True, True
        snapshots = site.call(site.admin.mds.snapshots.List, snapshots_pb2.ListRequest()).snapshots
        names = {each.name for each in snapshots if each.predates_rescue}
        site.status()
        local = get_local(site)
        history.damaged = {each for each in {*self.possible, *local.points} if local.snapshot_name(each) in names}
        own = {each for each in self.possible.keys() - self.known_before if each.author == local.record.settings.id}
        history.embargoed = own - history.damaged
        if local.record.settings.role == "primary" and not any(map(local.is_held, local.record.members)):
            self._learn(site, site.read())
        else:
            # A final point that is taken again has whatever the rescue has left.
            history.contents = {}

    def change_roles(self) -> None:
        """Begin a planned move or a failover, or finish the one that has begun."""
        if self.is_split:
            self.standby.demote(force=True)
            self.is_split = False
        elif self.is_moving and self.histories[self.primary].is_reported and self.rng.random() < 0.5:
            self._fail_over()
        elif self.is_moving:
            self._finish_move()
        elif self.rng.random() < 0.5:
            self._begin_move()
        else:
            self._fail_over()

    def _begin_move(self) -> None:
        self.primary.apply(pb.ROLE_STANDBY)
        self.primary.until(lambda: self.primary.status().role == pb.ROLE_STANDBY)
        self.is_moving = True

    def _fail_over(self) -> None:
        self.known_before = set(self.possible)
        self.standby.promote(force=True)
        self._note_promotion(self.standby)
        self.is_split = True
        self.is_moving = False

    def _finish_move(self) -> None:
        source, target = self.primary, self.standby
        self.heal()
        if self.histories[source].is_reported:
            self.advance_rescue(source)
        self.known_before = set(self.possible)
        target.promote()
        point = self._note_promotion(target)
        assert point not in self.histories[target].damaged, "a planned move has continued from a damaged point"
        if expected := self.histories[source].contents:
            assert point in self.doubtful or self.histories[target].contents == expected
        self.is_moving = False

    def run(self) -> None:
        rescued = self.rng.choice([[self.primary], [self.standby], [self.primary, self.standby]])
        steps: list[Callable[[], None]] = [self.drill, *[self.disturb, self.heal] * 2]
        steps += [*[self.write] * 6, *[self.idle, self.change_roles] * 4]
        self.rng.shuffle(steps)
        for site in rescued:
            # The survivor begins to lag early, so that it misses writes.
            lag = self.rng.randrange(len(steps) // 2)
            loss = self.rng.randrange(lag + 2, len(steps))
            for position in (self.rng.randint(loss, len(steps)), loss, lag):
                steps.insert(position, partial(self.advance_rescue, site))
        for step in steps:
            step()
            self.check()

    def converge(self) -> None:
        """End all failures. Without another write, the sites must become equal and survive a planned move."""
        self.heal()
        while self.is_split or self.is_moving:
            self.change_roles()
        for site, history in self.histories.items():
            if history.is_reported:
                self.advance_rescue(site)
        expected = self.histories[self.primary].contents
        assert self.primary.read() == expected
        self.primary.apply(interval_seconds=2)
        self.standby.until(lambda: self.standby.read_point() == expected, 90, 2)
        self.check()
        self._begin_move()
        self._finish_move()
        assert self.primary.read() == expected


@pytest.mark.usefixtures("small_objects")
@pytest.mark.parametrize("seed", SEEDS)
def test_random_rescues_leave_no_unreported_damage(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    interval = 3600 if seed % 4 == 0 else 2
    with replicating(chunkservers=3, seed=seed, interval=interval, pool_files=80) as (a, b):
        scenario = Scenario(seed, a, b)
        scenario.watch_points(monkeypatch)
        scenario.run()
        scenario.converge()
