"""Inject one fault that lasts for the whole load phase, and check that client I/O resumes quickly."""

import random
from collections.abc import Callable

from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE
from tests.simulation.cluster.checker import History, Operation
from tests.simulation.cluster.parameters import LASTING, drawn
from tests.simulation.cluster.workload import PER_CHUNK, Director
from tests.simulation.cluster.world import SMALL_FILES, StorageMachine, World

MAX_IO_WAIT = 10.0
"""The maximum time that a read or write may wait, in seconds."""
MAX_ATTACH_WAIT = 20.0
"""The maximum time that attaching a volume to another node may take, in seconds."""
MIN_SECONDS, AT_MOST = 30.0, 45.0
"""The minimum and maximum duration of the fault, in seconds."""
MINUTES = (130.0, 200.0)
"""The range of the fault's duration in one of twenty runs, in seconds. It outlasts all cached peer state."""


class PersistentFault:
    """One persistent fault. Call `begin` when the cluster is ready, and `judge` before repairing anything."""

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
        self.least = self.rng.uniform(*MINUTES) if self.rng.random() < 0.05 else MIN_SECONDS
        self.name = ""
        self.began = float("inf")
        self.over = False
        self._disks_full = False
        self._lost: set[int] = set()
        """The IDs of the chunkservers that `lost_majority` has stopped."""
        self._excused: set[int] = set()
        """The IDs of the copysets whose I/O may wait during `lost_majority`."""

    def begin(self, focus: str) -> None:
        self.name = focus or self.rng.choice([kind for kind in self.kinds if drawn(kind)])
        self.world.counts[self.name] += 1
        self.began = self.world.scheduler.time
        self.kinds[self.name]()

    def lasted(self, events: int) -> bool:
        """Return whether the fault has lasted long enough, given the number of events so far."""
        age = self.world.scheduler.time - self.began
        return age >= self.least and (age >= AT_MOST or events >= self.events)

    def judge(self) -> None:
        """Stop injecting the fault, and fail the run if I/O or an attachment waited too long."""
        self.over = True
        lost_majority = self.name == "lost majority"
        waited, operation = self.history.longest_wait(self.began, self._is_healthy if lost_majority else lambda _: True)
        if waited > MAX_IO_WAIT:
            self.world.fail(f"{self.name}: {operation} waited {waited:.1f} s")
        # An attachment fences every copyset of its volume, so it may wait for the lost majority.
        if lost_majority:
            return
        director = self.director
        now = self.world.scheduler.time
        attached = max(director.longest_attachment, now - (now if director.attaching is None else director.attaching))
        if attached > MAX_ATTACH_WAIT:
            self.world.fail(f"{self.name}: a volume was attached after {attached:.1f} s")

    def _is_healthy(self, operation: Operation) -> bool:
        """Return whether the operation is from the volume's current writer and needs only copysets that can commit."""
        tables = self.world.term().context.tables
        name = operation.units[0][0]
        entry = next((entry for entry in tables.entries.values() if tables.path(entry) == name), None)
        if entry is None or entry.epoch != operation.writer[0]:
            return False
        for _, block, _ in operation.units:
            index, chunk = divmod(block // PER_CHUNK, SEGMENT_SIZE // CHUNK_SIZE)
            segment = tables.segments.get(entry.id, {}).get(index)
            if segment is None or segment.copyset_ids()[chunk] in self._excused:
                return False
        return True

    def _excuse_copysets(self) -> None:
        """Record the copysets in which no majority can store entries.

        On a full file system, a full log counts as unable to store. `_watch_logs` limits how long a log may be full.
        """
        hosts = [each.host for each in self.world.chunkservers if each.serving]
        unable = self._lost | {host.member_id for host in hosts if host.engine.log.stalled and self._disks_full}
        for host in hosts:
            for status in host.statuses():
                for voters in (status.membership.voters, status.membership.outgoing):
                    if voters and 2 * len(set(voters) - unable) <= len(voters):
                        self._excused.add(status.group & 0xFFFFFFFF)

    # --- kinds -------------------------------------------------------------------------------------------------------

    def _note(self, what: str) -> None:
        self.world.note("fault", f"for good: {what}")

    def clock(self) -> None:
        """Set a daemon's wall clock wrong for the rest of the run."""
        process = self.rng.choice(self.world.daemons())
        offset = self.rng.choice((-1, 1)) * self.rng.choice((5000.0, 7200.0, 86400.0, 3e7))
        self._note(f"the time of day of {process.name} is {offset:g} s off")
        process.wall_offset += offset
        if self.rng.random() < 0.5:
            self.world.kill(process, power=False)
            self.world.scheduler.later(1.0, process.start)

    def _pair(self) -> tuple[str, str]:
        """Choose two machines: a client and a chunkserver, two chunkservers, or a chunkserver and an MDS."""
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
        """Fail a disk write periodically. Each time, the process exits and is restarted."""
        machine = self.rng.choice(self.world.chunkservers)
        self._note(f"the disk of {machine.process.name} fails now and then")

        def fail() -> None:
            if not self.over:
                machine.disk.refuses, machine.disk.refuses_large = 1, self.rng.random() < 0.3
                self.world.scheduler.later(self.rng.uniform(1.0, 8.0), fail)

        fail()

    def lost_majority(self) -> None:
        """Stop two chunkservers. Copysets that lose their majority must not block the other copysets."""
        awaited = self._awaited()
        if not awaited and self.world.scheduler.time < self.began + 5.0:
            self.world.scheduler.later(0.002, self.lost_majority)
            return
        for machine in awaited or self.rng.sample(self.world.chunkservers, 2):
            self._note(f"{machine.process.name} is away")
            self._lost.add(machine.host.member_id)
            self.world.kill(machine.process, power=True)
        if self.rng.random() < 0.5:
            self._disks_full = True
            self._note("no file system has room for another file of the log")
            for machine in self.world.chunkservers:
                machine.disk.room = SMALL_FILES
        self._watch_logs({})

    def _awaited(self) -> list[StorageMachine]:
        """Return two followers that both lack their leader's last entry, which cannot commit without them."""
        machines = {each.host.member_id: each for each in self.world.chunkservers if each.serving}
        for machine in machines.values():
            for status in machine.host.statuses():
                if status.match and status.commit < status.last_index:
                    voters = [machines[node] for node in status.membership.voters]
                    lacking = [each for each in voters if each.host.status(status.group).last_index < status.last_index]
                    if len(lacking) == 2:
                        return lacking
        return []

    def _watch_logs(self, full_since: dict[str, float]) -> None:
        """Fail the run if a chunkserver's WAL stays full for longer than MAX_IO_WAIT."""
        if self.over:
            return
        self._excuse_copysets()
        now = self.world.scheduler.time
        full = [each.process.name for each in self.world.chunkservers if each.log_is_stuck()]
        full_since = {name: full_since.get(name, now) for name in full}
        for name, since in full_since.items():
            if now - since > MAX_IO_WAIT:
                self.world.fail(f"the log of {name} has been full for {now - since:.1f} s")
        self.world.scheduler.later(0.1, lambda: self._watch_logs(full_since))

    def away(self) -> None:
        process = self.rng.choice(self.world.daemons())
        self._note(f"{process.name} is away")
        self.world.kill(process, power=True, silent=self.rng.choice((0.0, 100.0)))
