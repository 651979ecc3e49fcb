"""Run a whole cluster from one seed: apply load and faults, let it recover, then check the result."""

import gc
import itertools
import zlib
from array import array
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from crc32c import crc32c

from curve_storage.block.chunkserver.copyset.chunk_directory import chunk_file_name
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import BLOCKS, DATA_START
from curve_storage.mds.master_keys import encrypted_volumes
from tests.simulation.cluster.checker import History, LinearizabilityError
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.parameters import RunParameters
from tests.simulation.cluster.persistent_faults import PersistentFault
from tests.simulation.cluster.workload import Director
from tests.simulation.cluster.world import StorageMachine, Violation, World
from tests.simulation.runtime.disk import SimPath
from tests.simulation.runtime.loop import RUNNING, Killed, Process
from tests.simulation.runtime.patches import simulated

EVENTS = 400
"""The number of client operations, volume operations and faults in a run."""
_READY_WITHIN = 60.0
_CALM_WITHIN = 120.0
_LOAD_WITHIN = 400.0
_run_counter = itertools.count()

__all__ = ["EVENTS", "ClusterRun", "Violation", "execute_run", "run"]


class ClusterRun:
    """One simulation run of a whole cluster."""

    def __init__(self, seed: int, events: int, focus: str = "") -> None:
        self.seed = seed
        self.events = events
        self.draw = draw = RunParameters(seed, focus)
        self.world = world = World(seed)
        draw.apply(world)
        world.note("-", str(draw))
        world.chunkservers += [StorageMachine(world, number) for number in range(1, draw.servers + 1)]
        for machine in world.chunkservers:
            machine.process.consensus = draw.consensus
        for machine in (*world.mds, *world.chunkservers):
            machine.previous_build = world.rng.choice((False, True) if draw.mixed_builds else (False,))
        self.history = History(world)
        floods = 0.8 if focus == "writes without space" else 0.4
        self.director = Director(world, self.history, floods=floods if draw.crowded else 0.0)
        self.faults = Faults(world, self.director, focus)
        self.lasting = PersistentFault(world, self.director, self.history, events) if draw.lasting else None

    @property
    def digest(self) -> int:
        """A checksum of the whole trace, which is equal for equal seeds."""
        return zlib.crc32("\n".join(self.world.trace).encode())

    def clients(self) -> list[Process]:
        return [self.director.process, *(node.process for node in self.director.nodes)]

    def live(self) -> None:
        """Start the cluster, apply load and faults, let it recover and check the history."""
        world = self.world
        scheduler = self.world.scheduler
        for process in world.processes():
            process.start()
        self.director.process.start()
        for node in self.director.nodes:
            node.process.start()
        self._until(lambda: self.director.ready, _READY_WITHIN, "the cluster is not ready")
        if self.draw.grows:
            self._add_disk()
        if self.lasting is not None:
            scheduler.later(3.0, partial(self.lasting.begin, self.draw.focus))
        else:
            self.faults.start()
        self._watch_logs()
        self._watch_copies()
        if self.draw.encrypted:
            self._rotate_keys()
        deadline = scheduler.time + _LOAD_WITHIN
        start = world.events
        while scheduler.time < deadline:
            events = world.events - start
            if events >= self.events if self.lasting is None else self.lasting.lasted(events):
                break
            world.step()
        if self.lasting is not None:
            self.lasting.judge()
        self._settle()
        try:
            world.counts["units"] = self.history.check()
        except LinearizabilityError as broken:
            world.fail(str(broken), broken.upto)
            assert world.violation is not None
            raise world.violation from None

    def _add_disk(self) -> None:
        """Add a chunkserver, and advance time until the MDS has stored a new copyset, which the faults then hit."""
        world = self.world
        machine = StorageMachine(world, len(world.chunkservers) + 1)
        machine.process.consensus = self.draw.consensus
        world.note("-", f"{machine.process.name} is added")
        world.chunkservers.append(machine)
        machine.process.start()

        def has_grown() -> bool:
            return (counts := world.copysets()) is not None and counts.total > self.draw.servers

        self._until(has_grown, _READY_WITHIN, "the pool does not grow")
        world.counts["copysets added"] += 1

    def _rotate_keys(self) -> None:
        """Add a new active key every few seconds, until the faults end."""
        world = self.world
        term = self.world.term()
        if world.calm:
            return
        if term is not None:
            world.counts["key rotations"] += any(
                key.master != "k1" for _, key in encrypted_volumes(term.context.tables)
            )
        world.rotate_key()
        world.scheduler.later(1.5, self._rotate_keys)

    def _watch_logs(self) -> None:
        for machine in self.world.chunkservers:
            if excess := machine.log_excess():
                self.world.fail(f"the log of {machine.process.name} is {excess} bytes larger than it may be")
        self.world.scheduler.later(1.0, self._watch_logs)

    def _watch_copies(self) -> None:
        if thin := self.world.thin_chunks():
            self.world.fail(f"one lost disk may lose what was acknowledged: {sorted(thin)[:3]}")
        self.world.scheduler.later(0.5, self._watch_copies)

    # --- the end -----------------------------------------------------------------------------------------------------

    def _end_faults(self) -> None:
        world = self.world
        faults = self.faults
        world.note("-", "no more faults")
        world.storm = False
        self.director.mending = True
        world.network.set_cut(set())
        world.network.jitter = world.network.duplicates = 0.0
        for machine in world.chunkservers:
            machine.disk.refuses = 0
            machine.disk.room = None
        self._complete_upgrade()
        for process in faults.processes():
            process.crash_after = 0
            process.slow = 1.0
            process.hang(False)
            if process.alive:
                process.resume()
            else:
                # The process may have crashed mid-operation. `restart` then treats the crash as a power loss.
                faults.restart(process)

    def _settle(self) -> None:
        """Stop all faults, and require every copyset to become healthy with identical replicas."""
        world = self.world
        self._end_faults()
        world.scheduler.later(_CALM_WITHIN / 2, self._make_room_for_a_majority)
        if self.draw.load_during_repair:
            self._until(self._healthy, _CALM_WITHIN, "the copysets do not become healthy under load")
        world.note("-", "calm")
        world.calm = True
        self._until(lambda: self.director.idle, _CALM_WITHIN, "an operation on a volume does not end")
        world.counts["verify"] = 1
        self._until(lambda: self.director.verified, _CALM_WITHIN, "not everything can be read")
        self._until(self._healthy, _CALM_WITHIN, "the copysets do not become healthy")
        self._until(self._equal, _CALM_WITHIN, "the replicas do not become equal")

    def _make_room_for_a_majority(self) -> None:
        """Enlarge a disk if a copyset has a corrupt replica and another member lacks space for a Raft snapshot.

        The copyset could only continue by writing to a single disk, so an administrator has to add space.
        """
        serving = [machine for machine in self.world.chunkservers if machine.serving]
        damaged = {group for machine in serving for group in machine.server.copysets.damaged}
        for machine in serving:
            copysets = machine.server.copysets.by_group
            if any(_waits_for_space(copysets[group], serving) for group in damaged & set(copysets)):
                machine.enlarge(self.world.pool_files)
                return

    def _complete_upgrade(self) -> None:
        """Upgrade all daemons, because bugs of the previous build may prevent the cluster from converging."""
        for machine in (*self.world.mds, *self.world.chunkservers):
            if machine.previous_build:
                machine.previous_build = False
                self.world.note("fault", f"{machine.process.name} is upgraded")
                self.world.kill(machine.process, power=False)

    def _until(self, condition: Any, seconds: float, what: str) -> None:
        """Advance time until `condition` returns True, and fail the run with the message `what` after `seconds`."""
        world = self.world
        deadline = world.scheduler.time + seconds
        look = 0.0
        while True:
            world.step()
            now = world.scheduler.time
            if now >= look:
                look = now + 0.2
                reason = condition()
                if reason is True:
                    return
            if now > deadline:
                world.fail(f"liveness: {seconds:g} s without faults, and {what}{f': {reason}' if reason else ''}")
                assert world.violation is not None
                raise world.violation

    def _healthy(self) -> Any:
        counts = self.world.copysets()
        if counts is None:
            return "no MDS leads"
        if counts.total == 0 or counts.healthy < counts.total:
            return f"{counts.healthy} of {counts.total} copysets are healthy"
        return True

    def _equal(self) -> Any:
        """Return True if all replicas are identical, or else a description of a difference."""
        term = self.world.term()
        if term is None:
            return "no MDS leads"
        running = [machine for machine in self.world.chunkservers if machine.host is not None]
        machines = {machine.host.member_id: machine for machine in running}
        for key, record in sorted(term.context.tables.copysets.items()):
            if len(record.members) != term.context.tables.pools[record.pool].replicas:
                return f"copyset {key} has members {record.members}"
            states = {}
            for member in record.members:
                if member not in machines:
                    return f"chunkserver {member} does not run"
                state = self._replica(machines[member], key[0] << 32 | key[1])
                if isinstance(state, str):
                    return f"copyset {key} on {machines[member].process.name}: {state}"
                states[member] = state
            if len(set(states.values())) != 1:
                return f"copyset {key} differs: {states}"
        return True

    def _replica(self, machine: StorageMachine, group: int) -> tuple[Any, ...] | str:
        return _replica(machine, group)


def _waits_for_space(copyset: Copyset, machines: list[StorageMachine]) -> bool:
    """Return whether the replica needs a Raft snapshot with more new chunks than its file pool can hold."""
    return any(
        (other := machine.server.copysets.by_group.get(copyset.group)) is not None
        and machine.host.engine.group(copyset.group).log.base_index > copyset.applied
        and len({*other.chunks.ids()} - {*copyset.chunks.ids()}) > copyset.context.pool.free
        for machine in machines
    )


@contextmanager
def _inside(process: Process) -> Iterator[None]:
    RUNNING.process = process
    try:
        yield
    except Killed:
        raise AssertionError("a machine died while it was looked at") from None
    finally:
        RUNNING.process = None


def _replica(machine: StorageMachine, group: int) -> tuple[Any, ...] | str:
    """Return a digest of a replica's contents, or a string that describes what is wrong with it."""
    server = machine.server
    assert server is not None
    copyset = server.copysets.by_group.get(group)
    if copyset is None:
        return f"there is none ({server.copysets.damaged.get(group, '')})"
    if copyset.chunks.removed:
        return "a copy is taking its place"
    if copyset.chunks.missing_chunks:
        return f"chunks without a file: {sorted(copyset.chunks.missing_chunks)}"
    chunks: list[tuple[int, int]] = []
    with _inside(machine.process):
        for number in copyset.chunks.ids():
            chunk = copyset.chunks.get(number)
            if chunk is None or chunk.is_blank:
                continue
            if chunk.bad:
                return f"chunk {number} has bad blocks {sorted(chunk.bad)[:5]}"
            entries = chunk.entries(0, BLOCKS)
            file: Any = machine.disk.get(SimPath(copyset.path / chunk_file_name(number)))
            table = array("I", entries)
            for block in itertools.compress(range(BLOCKS), table):
                if (crc32c(file.read(DATA_START + block * 4096, 4096)) or 1) != table[block]:
                    return f"chunk {number} block {block} does not match its checksum"
            chunks.append((number, zlib.crc32(entries)))
    writers = copyset.writers.dump()
    return copyset.applied, tuple(chunks), zlib.crc32(repr(sorted(writers["fences"].items())).encode())


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Make garbage collection rare during a run, and exclude objects that already exist."""
    if next(_run_counter) % 16 == 0:
        # Free the garbage of earlier runs, which would otherwise be frozen permanently.
        gc.collect()
    gc.freeze()
    before = gc.get_threshold()
    gc.set_threshold(200_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)
        gc.unfreeze()


def run(seed: int, events: int = EVENTS, focus: str = "") -> ClusterRun:
    """Run the simulation for one seed. `focus` names the kind of fault to inject most often.

    Raises:
        Violation: A check failed. The error includes the seed and the last 100 events.
    """
    return execute_run(lambda: ClusterRun(seed, events, focus), simulated)


def execute_run[RunT: "ClusterRun"](make: Callable[[], RunT], patches: Callable[[Any], Any]) -> RunT:
    """Create a run and execute it inside the context manager that `patches` returns for its world.

    Raises:
        Violation: A check failed, or the run raised an unexpected exception.
    """
    with _rare_collections():
        return _live(make(), patches)


def _live[RunT: "ClusterRun"](life: RunT, patches: Callable[[Any], Any]) -> RunT:
    seed = life.seed
    with patches(life.world):
        try:
            life.live()
        except Violation as violation:
            what = f"seed {seed}, at {life.world.scheduler.time:.3f} s: {violation.what}"
            raise Violation(what, violation.trace) from None
        except Exception as error:
            world = life.world
            what = f"seed {seed}, at {world.scheduler.time:.3f} s: {type(error).__name__}: {error}"
            raise Violation(what, world.trace[-100:]) from error
        finally:
            life.world.dispose(life.clients())
    return life
