"""Drive `decide` through random crashes, stale states and role changes, with a set of writes as a volume's content."""

import itertools
import random
from collections import Counter
from dataclasses import replace
from typing import Any, get_args

import pytest
from msgspec import structs

from curve_storage.errors import Corruption
from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication import actions as protocol
from curve_storage.snapshotclone.replication import decide, offers
from curve_storage.snapshotclone.replication.format import Changes, Damage, Extent, Offer, Role, State
from curve_storage.snapshotclone.replication.site import Site

Content = frozenset[int]


class Model:
    """One site. `content` is None while its volume has half of a point."""

    peer: Model

    def __init__(self, name: str, role: Role, rng: random.Random) -> None:
        self.site = Site(state=State(id=name, role=role, term=0), desired_role=role, is_held=role == "standby")
        self.content: Content | None = frozenset()
        self.points: dict[PointId, Content] = {}
        self.incomplete: dict[PointId, Content] = {}
        self.diverged: list[Content] = []
        self.uploads: dict[str, Content] = {}
        self.history: list[State] = []
        self.seen: State | None = None
        self.shared: set[PointId] = set()
        self._rng = rng

    def set(self, **changes: Any) -> None:
        self.site = replace(self.site, **changes)

    def set_state(self, **changes: Any) -> None:
        self.set(state=structs.replace(self.site.state, **changes))

    def request(self, role: Role, *, force: bool) -> None:
        self.set(desired_role=role, is_forced=force, may_try_last_offer=True)

    def crash(self) -> None:
        self.seen = None
        self.set(published=None, is_due=True, may_try_last_offer=True)
        self.set_state(offer=None, damage=None)

    def lose_snapshot(self) -> None:
        """Make a head that a standby has received incomplete. What is left of it counts as all of its content."""
        state = self.site.state
        if state.role == "standby" and len(self.points) > 1 and state.head.author != state.id and not self.incomplete:
            self.incomplete = {max(self.points): self.points.pop(max(self.points))}
            self._describe_points()

    def _describe_points(self) -> None:
        if self.incomplete and (self.site.state.role == "primary" or max(self.points) >= max(self.incomplete)):
            self.incomplete = {}
        self.set(has_lost_volume=bool(self.incomplete))
        self.set_state(incomplete=max(self.incomplete, default=None))
        self.set_state(points=tuple(sorted(self.points)), deleted_points=tuple(self.shared - self.points.keys()))

    def step(self, *, crashes: bool = False) -> protocol.Action | None:
        """Perform the next action or, with `crashes`, only a first part of it."""
        self.set(is_at_head=self.site.is_held and self.content == self.points.get(self.site.state.head, ()))
        action = decide.decide(self.site, self.seen)
        match action:
            case protocol.TakePoint(number) | protocol.Demote(number):
                assert self.content is not None
                self.points[PointId(number, self.site.state.id, f"{self._rng.getrandbits(32):08x}")] = self.content
                self.set(is_due=False)
                self.set_state(last_number=number)
                if isinstance(action, protocol.Demote):
                    assert self.site.is_forced or not self.site.is_in_use
                    self.set(is_held=True, is_in_use=False)
                    self.set_state(role="primary" if crashes else "standby")
            case protocol.Send(point, base, damage):
                offer = Offer(point=point, base=base, repaired=damage.id if damage else None)
                self.uploads[offer.id] = self.points[point] ^ (self.points[base] if base else frozenset())
                self.shared.add(point)
                self.set_state(offer=offer)
            case protocol.Publish(state):
                self.history.append(state)
                self.set(published=state)
            case protocol.Receive(offer):
                self._receive(offer, crashes=crashes)
            case protocol.DeletePoints(points):
                for each in points[: 1 if crashes else None]:
                    del self.points[each]
            case protocol.Preserve(point):
                self.diverged.append((self.points | self.incomplete)[point])
                if not crashes:
                    self.set_state(preserved=(*self.site.state.preserved[-1:], point))
            case protocol.EndForce():
                self.set(is_forced=False)
            case protocol.Promote(point, term):
                self.content = None if crashes else self.points[point]
                if not crashes:
                    self.set(is_forced=False)
                    self.set_state(role="primary", term=term)
            case protocol.Release():
                self.set(is_held=False)
        self.shared |= {each for each in self.points if each.author != self.site.state.id}
        self._describe_points()
        if crashes:
            self.crash()
        return action

    def _receive(self, offer: Offer, *, crashes: bool) -> None:
        assert self.site.is_held
        self.content, changes = None, self.peer.uploads.get(offer.id)
        self.set(may_try_last_offer=False)
        if changes is None:
            self.set_state(damage=Damage(id=str(self._rng.random()), offer=offer.id, uid="", offset=0))
        elif not crashes:
            self.content = self.points[offer.point] = changes ^ (self.points[offer.base] if offer.base else frozenset())


def settle(*sites: Model) -> None:
    for each in sites:
        each.set(is_due=True, is_in_use=False, is_short_of_space=False)
    for _, each in itertools.product(range(40), sites):
        each.seen = each.peer.history[-1] if each.peer.history else None
        each.step()
    assert [each.step() for each in sites] == [None, None]


def run(seed: int) -> Counter[type]:
    rng = random.Random(seed)
    written = set[int]()
    actions = Counter[type]()
    a, b = sites = Model("a", "primary", rng), Model("b", "standby", rng)
    a.peer, b.peer = b, a
    uses_force = seed % 2 == 0
    loses_space = seed % 5 == 0
    settle(a, b)
    for number in range(600):
        one = rng.choice(sites)
        chance = rng.random()
        if chance < 0.5:
            actions[type(one.step(crashes=rng.random() < 0.1))] += 1
        elif chance < 0.75:
            one.seen = rng.choice(one.peer.history[-rng.choice((1, 1, 1, 3, 1000)) :])
        elif chance < 0.9 and not one.site.is_held:
            written.add(number)
            one.content |= {number}
            one.set(is_due=True, is_in_use=rng.random() < 0.3, is_short_of_space=loses_space and rng.random() < 0.1)
        elif chance > 0.98:
            one.uploads.clear()
        elif chance > 0.97 and loses_space:
            one.lose_snapshot()
        elif chance > 0.93:
            one.request(rng.choice(("primary", "standby")), force=uses_force and rng.random() < 0.5)

        common = a.points.keys() & b.points.keys()
        usable = [each.content for each in sites if not each.site.is_held]
        assert common or loses_space, f"seed {seed}: no common point"
        assert all(a.points[each] == b.points[each] for each in common), f"seed {seed}: a point differs"
        assert None not in usable, f"seed {seed}: half of a point is exposed"
        assert uses_force or usable in ([], [written]), f"seed {seed}: a planned move has lost writes"
        newest = [
            each.content if each.site.state.role == "primary" else max((each.points | each.incomplete).items())[1]
            for each in sites
        ]
        assert written == set().union(*newest, *a.diverged, *b.diverged), f"seed {seed}: writes are gone"

    for one, role in zip(rng.sample(sites, 2), ("primary", "standby"), strict=True):
        one.request(role, force=True)
        settle(a, b)
    settle(a, b)
    assert a.content == b.content and max(len(a.points), len(b.points)) <= 2, f"seed {seed}: it does not recover"
    return actions


@pytest.mark.medium
@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 3000), marks=pytest.mark.slow)])
@pytest.mark.timeout(600)
def test_sites_keep_a_common_point_and_every_write(seeds: range) -> None:
    actions = sum(map(run, seeds), Counter())
    assert all(actions[each] > 20 for each in get_args(protocol.Action) if each is not protocol.Remove), actions


@pytest.mark.parametrize("loser", [0, 1])
def test_planned_move_works_after_two_primaries_were_demoted_at_once(loser: int) -> None:
    a, b = sites = Model("a", "primary", random.Random(1)), Model("b", "standby", random.Random(2))
    a.peer, b.peer = b, a
    settle(a, b)
    b.request("primary", force=True)
    settle(a, b)
    for number, each in enumerate(sites):
        each.content = frozenset({number})
        each.request("standby", force=number == loser)
    settle(a, b)
    sites[loser].request("primary", force=False)
    settle(a, b)
    assert sites[loser].site.state.role == "primary" and a.content == b.content == {1 - loser}


def test_primary_that_has_returned_to_an_earlier_time_does_not_overwrite_the_standby() -> None:
    a, b = Model("a", "primary", random.Random(1)), Model("b", "standby", random.Random(2))
    a.peer, b.peer = b, a
    settle(a, b)
    earlier = a.site, a.content, dict(a.points), set(a.shared)
    a.content = frozenset({1})
    settle(a, b)
    a.site, a.content, a.points, a.shared = earlier
    a.crash()
    settle(a, b)
    assert b.content == {1}

    for one, role in ((b, "primary"), (a, "standby")):
        one.request(role, force=True)
        settle(a, b)
    assert a.content == b.content == {1}


@pytest.mark.parametrize("role", ["primary", "standby"])
def test_incomplete_point_that_the_other_site_never_had_is_preserved_before_it_is_given_up(role: Role) -> None:
    a, b = Model("a", "primary", random.Random(1)), Model("b", "standby", random.Random(2))
    a.peer, b.peer = b, a
    settle(a, b)
    earlier = a.site, a.content, dict(a.points), set(a.shared)
    a.content = frozenset({1})
    settle(a, b)
    b.lose_snapshot()
    a.site, a.content, a.points, a.shared = earlier
    a.crash()
    settle(a, b)
    assert b.content == {1}

    b.request(role, force=True)
    settle(a, b)
    assert b.content == a.content and b.diverged == [{1}]


def test_primary_that_went_back_in_time_does_not_reuse_the_number_of_an_incomplete_point() -> None:
    own = State(id="a", role="primary", term=0, last_number=2)
    peer = State(id="b", role="standby", term=0, incomplete=PointId(3, "a", "ffffffff"))
    site = Site(state=own, published=own, desired_role="primary", is_due=True)
    assert decide.decide(site, peer) == protocol.TakePoint(4)


def test_only_a_lower_point_number_makes_a_state_outdated() -> None:
    def state(number: int, nonce: str) -> State:
        return State(id="a", role="primary", term=0, points=(PointId(number, "a", nonce),))

    assert not offers.has_gone_backwards(state(3, "ffffffff"), state(3, "00000000"))
    assert offers.has_gone_backwards(state(3, "00000000"), state(2, "ffffffff"))


def test_incomplete_point_with_a_forged_number_is_refused() -> None:
    with pytest.raises(Corruption, match="impossibly high"):
        State(id="b", role="standby", term=0, incomplete=PointId(1 << 63, "a", "00000000")).check(now_ms=0)


@pytest.mark.parametrize(
    "changes",
    [
        Changes(4096, []),
        Changes(1 << 30, []),
        Changes(8192, [Extent(0, 4096, b"")]),
        Changes(8192, [Extent(4096, 8192, b"")]),
        Changes(8192, [Extent(4096, 4096, bytes(8192))]),
        Changes(16384, [Extent(4096, 8192, b""), Extent(8192, 4096, b"")]),
    ],
)
def test_changes_outside_their_range_are_refused(changes: Changes) -> None:
    with pytest.raises(Corruption):
        changes.check(4096, 16384)
