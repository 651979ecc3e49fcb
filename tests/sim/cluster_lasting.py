"""One thing that is wrong for as long as clients write, and nothing else is: their I/O goes on, after a short wait."""

from __future__ import annotations

import random
from collections.abc import Callable

from cluster_checker import History
from cluster_draw import LASTING, drawn
from cluster_workload import Director
from cluster_world import SMALL_FILES, StorageMachine, World

LONGEST = 10.0
"""Seconds that a read or write may wait."""
LONGEST_ATTACHMENT = 20.0
"""Seconds until a volume has moved to another node."""
AT_LEAST, AT_MOST = 30.0, 45.0
"""Seconds for which the fault lasts."""
MINUTES = (130.0, 200.0)
"""Seconds, in one life of twenty: beyond everything that daemons and clients remember of one another."""


class LastingFault:
    """`begin` when the cluster is ready, `judge` before anything is put right."""

    def __init__(self, world: World, director: Director, history: History, events: int) -> None:
        self.world = world
        self.director = director
        self.history = history
        self.events = events
        self.rng = random.Random(world.rng.getrandbits(64))
        actions: tuple[Callable[[], None], ...] = (
            self.clock, self.link, self.one_way_link, self.hanging_disk, self.slow_disk, self.failing_disk, self.away,
            self.lost_majority,
        )  # fmt: skip
        self.kinds = dict(zip(LASTING, actions, strict=True))
        if len(world.chunkservers) < 5:
            del self.kinds["lost majority"]
        self.least = self.rng.uniform(*MINUTES) if self.rng.random() < 0.05 else AT_LEAST
        self.name = ""
        self.began = float("inf")
        self.over = False

    def begin(self, focus: str) -> None:
        self.name = focus or self.rng.choice([kind for kind in self.kinds if drawn(kind)])
        self.world.counts[self.name] += 1
        self.began = self.world.scheduler.time
        self.kinds[self.name]()

    def lasted(self, events: int) -> bool:
        """Long enough; events: how many there were."""
        age = self.world.scheduler.time - self.began
        return age >= self.least and (age >= AT_MOST or events >= self.events)

    def judge(self) -> None:
        """And ends it, but for a wrong clock."""
        self.over = True
        if self.name == "lost majority":  # test_lost_majority.py bounds the waits of the healthy copysets
            return
        waited, operation = self.history.longest_wait(self.began)
        if waited > LONGEST:
            self.world.fail(f"{self.name}: {operation} waited {waited:.1f} s")
        director, now = self.director, self.world.scheduler.time
        attached = max(director.longest_attachment, now - (now if director.attaching is None else director.attaching))
        if attached > LONGEST_ATTACHMENT:
            self.world.fail(f"{self.name}: a volume was attached after {attached:.1f} s")

    # --- kinds -------------------------------------------------------------------------------------------------------

    def _note(self, what: str) -> None:
        self.world.note("fault", f"for good: {what}")

    def clock(self) -> None:
        """Stays wrong to the end of this life."""
        process = self.rng.choice(self.world.daemons())
        offset = self.rng.choice((-1, 1)) * self.rng.choice((5000.0, 7200.0, 86400.0, 3e7))
        self._note(f"the time of day of {process.name} is {offset:g} s off")
        process.wall_offset += offset
        if self.rng.random() < 0.5:
            self.world.kill(process, power=False)
            self.world.scheduler.later(1.0, process.start)

    def _pair(self) -> tuple[str, str]:
        """Clients and servers, servers among each other, and either with an MDS."""
        clients = [node.process.name for node in self.director.nodes]
        servers = [machine.process.name for machine in self.world.chunkservers]
        mds = [machine.process.name for machine in self.world.mds]
        near, far = self.rng.choice(((clients, servers), (clients, servers), (servers, servers), (servers, mds)))
        first = self.rng.choice(near)
        return first, self.rng.choice([name for name in far if name != first])

    def link(self) -> None:
        one, other = self._pair()
        self._note(f"{one} and {other} do not reach each other")
        self.world.network.set_cut({(one, other), (other, one)})

    def one_way_link(self) -> None:
        one, other = self.rng.sample(self._pair(), 2)
        self._note(f"nothing of {one} reaches {other}")
        self.world.network.set_cut({(one, other)})

    def hanging_disk(self) -> None:
        process = self.rng.choice(self.world.chunkservers).process
        self._note(f"the disk of {process.name} does not answer")
        process.hang(True)

    def slow_disk(self) -> None:
        process = self.rng.choice(self.world.chunkservers).process
        self._note(f"the disk of {process.name} is slow")
        process.slow = 10.0

    def failing_disk(self) -> None:
        """Now and then something cannot be written: each time the process ends, and is started again."""
        machine = self.rng.choice(self.world.chunkservers)
        self._note(f"the disk of {machine.process.name} fails now and then")

        def fail() -> None:
            if not self.over:
                machine.disk.refuses, machine.disk.refuses_large = 1, self.rng.random() < 0.3
                self.world.scheduler.later(self.rng.uniform(1.0, 8.0), fail)

        fail()

    def lost_majority(self) -> None:
        """Two machines are away: some copysets wait for them, and must not be in the way of the others."""
        awaited = self._awaited()
        if not awaited and self.world.scheduler.time < self.began + 5.0:
            self.world.scheduler.later(0.002, self.lost_majority)
            return
        for machine in awaited or self.rng.sample(self.world.chunkservers, 2):
            self._note(f"{machine.process.name} is away")
            self.world.kill(machine.process, power=True)
        if self.rng.random() < 0.5:
            self._note("no file system has room for another file of the log")
            for machine in self.world.chunkservers:
                machine.disk.room = SMALL_FILES
        self._watch_logs({})

    def _awaited(self) -> list[StorageMachine]:
        """Two followers that both lack the last entry of their leader: it will never be committed."""
        machines = {each.host.node_id: each for each in self.world.chunkservers if each.serving}
        for machine in machines.values():
            for status in machine.host.statuses():
                if status.match and status.commit < status.last_index:
                    voters = [machines[node] for node in status.membership.voters]
                    lacking = [each for each in voters if each.host.status(status.group).last_index < status.last_index]
                    if len(lacking) == 2:
                        return lacking
        return []

    def _watch_logs(self, full_since: dict[str, float]) -> None:
        if self.over:
            return
        now = self.world.scheduler.time
        full = [each.process.name for each in self.world.chunkservers if each.log_is_stuck()]
        full_since = {name: full_since.get(name, now) for name in full}
        for name, since in full_since.items():
            if now - since > LONGEST:
                self.world.fail(f"the log of {name} has been full for {now - since:.1f} s")
        self.world.scheduler.later(0.1, lambda: self._watch_logs(full_since))

    def away(self) -> None:
        process = self.rng.choice(self.world.daemons())
        self._note(f"{process.name} is away")
        self.world.kill(process, power=True, silent=self.rng.choice((0.0, 100.0)))
