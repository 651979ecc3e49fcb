"""Inject random faults into a simulated cluster until the load phase ends.

Permanent damage stays within what the product promises to survive: one lost disk at a time, or corruption on one
machine, but never both in one run.
"""

import random
from collections.abc import Callable
from typing import Any

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from tests.simulation.cluster.parameters import drawn
from tests.simulation.cluster.restore import Restore
from tests.simulation.cluster.workload import Director
from tests.simulation.cluster.world import SMALL_FILES, StorageMachine, World
from tests.simulation.runtime.disk import PAGE
from tests.simulation.runtime.loop import Process

_ETCD_SWAP_SECONDS = 1.0
"""Seconds of etcd downtime while its data is swapped. The MDS's lease is longer, so it may remain the leader."""

_MAX_TOTAL = 15
"""The weight of the fault that a run focuses on. It exceeds the weight of every other fault."""


class Faults:
    """Injects randomly chosen faults, one after another."""

    def __init__(self, world: World, director: Director, focus: str = "") -> None:
        self.world = world
        self.director = director
        self.rng = rng = random.Random(world.rng.getrandbits(64))
        self.interval = rng.choice((0.1, 0.25, 0.6))
        self.rot = rng.random() < 0.5 and focus != "lose a disk"
        self.rotten = rng.choice(world.chunkservers)
        self.network = world.network
        if world.storm:
            self.network.jitter = rng.choice((0.0, 0.02, 0.2))
            self.network.duplicates = rng.choice((0.0, 0.05, 0.3))
        self.lull_until = 0.0
        self._backup: Any = None
        self._backup_stamp = 0
        self._restores = focus == "restores" or (focus not in ("older metadata", "snapshots") and world.seed % 2 == 0)
        """Whether this run performs proper restores, rather than only rolling etcd back without notifying the MDS."""
        focus = "older metadata" if focus == "restores" else focus
        self.gentle = rng.random() < 0.15
        """Whether crashes are rare, which leaves long stretches under load."""
        everything: dict[str, tuple[int, Callable[[], None]]] = {
            "crash": (6, self.crash),
            "crash in the middle": (5, self.crash_in_the_middle),
            "power": (1, self.power),
            "pause": (5, self.pause),
            "partition": (5, self.partition),
            "one-way": (4, self.one_way),
            "heal": (7, self.heal),
            "reset": (4, self.reset),
            "slow disk": (3, self.slow_disk),
            "wall clock": (2, self.wall_clock),
            "hang": (2, self.hang),
            "disk error": (3, self.disk_error),
            "full file system": (2, self.fill),
            "older metadata": (1, self.older_metadata),
            "rot": (6 if self.rot else 0, self.flip),
            "damage": (2 if self.rot else 0, self.damage),
            "lose a disk": (0 if self.rot else 3, self.lose_disk),
        }
        self.names = [name for name in everything if drawn(name)]
        self.weights = [_MAX_TOTAL if name == focus else everything[name][0] for name in self.names]
        self.actions = {name: action for name, (_, action) in everything.items()}

    def start(self) -> None:
        self.world.scheduler.later(self.rng.expovariate(1 / self.interval), self._next)

    def _next(self) -> None:
        if not self.world.storm:
            return
        self.start()
        if not self.director.ready or self.world.scheduler.time < self.lull_until:
            return
        name = self.rng.choices(self.names, self.weights)[0]
        if self.gentle and name in ("crash", "crash in the middle", "power", "pause") and self.rng.random() < 0.8:
            return
        self.world.events += 1
        self.world.counts[name] += 1
        self.actions[name]()

    # --- processes -----------------------------------------------------------------------------------------------

    def processes(self) -> list[Process]:
        return [*self.world.processes(), *(node.process for node in self.director.nodes)]

    def _victim(self) -> Process:
        """Choose the process for a fault, preferring chunkservers because they have the most complex state."""
        if self.rng.random() < 0.6:
            return self.rng.choice(self.world.chunkservers).process
        return self.rng.choice(self.processes())

    def crash(self) -> None:
        process = self._victim()
        if process.alive:
            power = self.rng.random() < 0.5
            self.world.note("fault", f"{'loss of power of' if power else 'kill -9 of'} {process.name}")
            silent = self.rng.choice((0.0, 0.0, 3.0)) if power else 0.0
            self.world.kill(process, power=power, silent=silent)
            self._restart_later(process)

    def crash_in_the_middle(self) -> None:
        """Kill a process after a random number of callbacks or file operations."""
        process = self._victim()
        if not process.alive or process.crash_after:
            return
        process.crash_after = self.rng.choice((3, 30, 300, 3000)) * self.rng.randint(1, 10)
        power = self.rng.random() < 0.6
        self.world.note("fault", f"{process.name} will die in {process.crash_after} steps")
        life = process.lives

        def look() -> None:
            if process.lives != life or process.told == life or (process.alive and not process.crash_after):
                return
            if process.alive:
                self.world.scheduler.later(0.01, look)
                return
            self.world.fell(process, power=power)
            self._restart_later(process)

        look()

    def power(self) -> None:
        """Cut the power of etcd and all daemons simultaneously."""
        self.world.note("fault", "loss of power everywhere")
        for process in self.world.processes():
            if process.alive:
                self.world.kill(process, power=True)
                self._restart_later(process)

    def _restart_later(self, process: Process) -> None:
        delay = self.rng.choice((0.05, 1.0, 1.0, 6.0)) * self.rng.random()
        self.world.scheduler.later(delay, lambda: self.restart(process))

    def restart(self, process: Process) -> None:
        if not process.alive:
            # The process has just crashed mid-operation, and its peers and disk do not reflect that yet.
            if process.told < process.lives:
                self.world.fell(process, power=True)
            self.world.note("fault", f"{process.name} starts again")
            if self.world.mixed_builds and self.rng.random() < 0.3:
                self._change_build(process)
            process.start()

    def _change_build(self, process: Process) -> None:
        """Upgrade or roll back the process to a randomly chosen build."""
        for machine in (*self.world.mds, *self.world.chunkservers):
            if machine.process is process:
                machine.previous_build = self.rng.choice((False, True))
                self.world.counts["builds"] += 1
                build = "previous" if machine.previous_build else "current"
                self.world.note("fault", f"{process.name} runs the {build} build")

    def pause(self) -> None:
        process = self._victim()
        seconds = self.rng.choice((0.3, 1.0, 4.0, 8.0)) * self.rng.random()
        self.world.note("fault", f"{process.name} stands still for {seconds:.2f} s")
        process.paused_until = max(process.paused_until, self.world.scheduler.time + seconds)

    # --- metadata ----------------------------------------------------------------------------------------------------

    def older_metadata(self) -> None:
        """Take a backup of etcd or, if one exists, roll etcd back to it.

        In some runs the newest data is lost and the director restores the backup. In the others the newest data is put
        back six seconds later, and the MDS must not have changed any volume in the meantime.
        """
        world = self.world
        etcd = self.world.etcd
        if self.lull_until > world.scheduler.time or not etcd.process.alive or self.director.wanted is not None:
            return
        term = world.term()
        if self._backup is None:
            if term is not None:
                self._backup = etcd.backup()
                self._backup_stamp = etcd.stamp()
                world.note("fault", f"a backup of etcd is made, at stamp {self._backup_stamp}")
            return
        if self._restores:
            self.director.wanted = Restore(self.director, self._backup, self._backup_stamp)
            # Sometimes keep the backup, so that the same one is restored twice.
            self._backup = self.rng.choice((None, self._backup))
            return
        marks = [machine.mark for machine in world.chunkservers if machine.serving]
        if len(marks) < len(world.chunkservers) or min(marks) <= self._backup_stamp:
            # Some chunkserver has not yet seen any change newer than the backup.
            return
        world.note("fault", "etcd is set back to the backup")
        world.counts["etcd set back"] += 1
        self.heal()
        self.lull_until = world.scheduler.time + 6.0 + _ETCD_SWAP_SECONDS
        newest = etcd.backup()
        backup = self._backup
        self._backup = None
        world.kill(etcd.process, power=False)
        etcd.restore(backup)
        etcd.process.start()
        before = etcd.volumes()

        def take_away() -> None:
            if etcd.volumes() != before:
                world.fail("a volume was made, attached or changed by an MDS on older metadata")
            world.kill(etcd.process, power=False)
            etcd.restore(newest)
            world.scheduler.later(_ETCD_SWAP_SECONDS, put_back)

        def put_back() -> None:
            world.note("fault", "etcd has its newest data again")
            self.restart(etcd.process)

        world.scheduler.later(6.0, take_away)

    # --- network -------------------------------------------------------------------------------------------------

    def _names(self) -> list[str]:
        return [*(process.name for process in self.processes()), "director"]

    def partition(self) -> None:
        """Split the machines into two partitions. Some machines may still reach both."""
        names = self._names()
        side = {name for name in names if self.rng.random() < 0.35}
        both = {name for name in names if self.rng.random() < 0.3}
        cut = {
            (a, b)
            for a in names
            for b in names
            if (a in side) != (b in side) and a not in both and b not in both
        }  # fmt: skip
        self.world.note("fault", f"partition: {', '.join(sorted(side - both)) or 'nobody'}")
        self.network.set_cut(self.network.cut | cut)

    def one_way(self) -> None:
        name = self._victim().name
        others = [other for other in self._names() if other != name and self.rng.random() < 0.5]
        mute = self.rng.random() < 0.5
        self.world.note("fault", f"{name} {'is not heard by' if mute else 'does not hear'} {', '.join(others)}")
        links = {(name, other) if mute else (other, name) for other in others}
        self.network.set_cut(self.network.cut | links)

    def heal(self) -> None:
        if self.network.cut:
            self.world.note("fault", "the network is whole")
            self.network.set_cut(set())

    def reset(self) -> None:
        connections = list(self.network.connections)
        for connection in connections:
            if self.rng.random() < 0.2:
                self.network.reset(connection)
        self.world.note("fault", "connections are reset")

    # --- clocks and disks ----------------------------------------------------------------------------------------

    def wall_clock(self) -> None:
        process = self._victim()
        jump = self.rng.choice((-1, 1)) * self.rng.choice((1.0, 60.0, 4000.0)) * self.rng.random()
        self.world.note("fault", f"the time of day of {process.name} jumps by {jump:.1f} s")
        process.wall_offset += jump

        def corrected() -> None:
            process.wall_offset -= jump

        self.world.scheduler.later(self.rng.uniform(1.0, 20.0), corrected)

    def slow_disk(self) -> None:
        process = self.rng.choice(self.world.chunkservers).process
        process.slow = self.rng.choice((10.0, 100.0))
        self.world.note("fault", f"the disk of {process.name} is slow")

        def fast() -> None:
            process.slow = 1.0

        self.world.scheduler.later(self.rng.uniform(0.2, 4.0), fast)

    def hang(self) -> None:
        """Make a disk stop responding for a while."""
        process = self.rng.choice(self.world.chunkservers).process
        if process.hangs:
            return
        self.world.note("fault", f"the disk of {process.name} does not answer")
        process.hang(True)
        self.world.scheduler.later(self.rng.choice((0.5, 3.0, 20.0)), lambda: process.hang(False))

    def disk_error(self) -> None:
        """Make the next writes to a disk fail, so that its chunkserver exits and is restarted."""
        machine = self.rotten
        if machine.disk.refuses:
            return
        machine.disk.refuses = times = self.rng.choice((1, 1, 3))
        machine.disk.refuses_large = self.rng.random() < 0.6
        what = "of chunks " if machine.disk.refuses_large else ""
        self.world.note("fault", f"the disk of {machine.process.name} will refuse {times} writes {what}")
        if self.rng.random() < 0.5:
            self._cut_power(machine)

    def fill(self) -> None:
        """Fill a file system for a while, either completely or leaving space for small files only."""
        machine = self.rng.choice(self.world.chunkservers)
        disk = machine.disk
        if disk.room is not None or not machine.serving:
            return
        disk.room = self.rng.choice((0, SMALL_FILES))
        self.world.note("fault", f"the file system of {machine.process.name} is full but for {disk.room} bytes")

        def free() -> None:
            self.world.note("fault", f"the file system of {machine.process.name} has room again")
            disk.room = None

        self.world.scheduler.later(self.rng.choice((0.5, 3.0, 20.0)), free)

    def _cut_power(self, machine: StorageMachine) -> None:
        """Cut the power after the failed writes, which discards data that exists only in the page cache."""
        world = self.world
        process = machine.process
        if not world.storm:
            return
        if machine.disk.refuses or not process.alive or world.scheduler.time < self.lull_until:
            world.scheduler.later(0.3, lambda: self._cut_power(machine))
            return
        world.note("fault", f"loss of power of {process.name}")
        world.kill(process, power=True)
        self._restart_later(process)

    def flip(self) -> None:
        """Flip one bit of a chunk file, usually in its data and sometimes in its header or checksum table."""
        machine = self.rotten
        files = [(name, file) for name, file in machine.disk.files(machine.disk.root) if "/copysets/" in f"/{name}"]
        chunks = sorted(
            name for name, _ in files if ("/chunk_" in name or "/layer_" in name) and ".incoming" not in name
        )
        if not chunks:
            return
        name = self.rng.choice(chunks)
        file = dict(files)[name]
        pages = sorted(page for page in file.pages if page * PAGE >= DATA_START)
        if pages and self.rng.random() < 0.85:
            position = self.rng.choice(pages) * PAGE + self.rng.randrange(PAGE)
        else:
            position = self.rng.randrange(DATA_START)
        file.flip(position, self.rng.randrange(8))
        self.world.note("fault", f"a bit of {machine.process.name} {name} at {position} flips")

    def damage(self) -> None:
        """Flip one bit of a checkpoint or of the WAL, which destroys replicas.

        The WAL's last write is spared, because corruption there is indistinguishable from a torn write.
        """
        machine = self.rotten
        if not machine.serving or machine.host.syncing:
            return
        older = {segment.file.name for segment in machine.host.engine.log.segments[:-1]}
        files = dict(machine.disk.files(machine.disk.root))
        names = sorted(name for name in files if name.rpartition("/")[2] in {"meta", *older} and files[name].size)
        if names:
            name = self.rng.choice(names)
            position = self.rng.randrange(files[name].size)
            files[name].flip(position, self.rng.randrange(8))
            self.world.note("fault", f"a bit of {machine.process.name} {name} at {position} flips")

    def lose_disk(self) -> None:
        """Destroy a chunkserver's disk and later replace it with an empty one.

        Other faults first pause until redundancy is complete, because the cluster survives the loss of one replica, not
        two.
        """
        if self.lull_until > self.world.scheduler.time:
            return
        self.lull_until = self.world.scheduler.time + 15.0
        self.heal()
        self._lose_when_whole()

    def _lose_when_whole(self) -> None:
        world = self.world
        scheduler = self.world.scheduler
        if not world.storm or scheduler.time > self.lull_until:
            return
        counts = world.copysets()
        machine: StorageMachine = self.rng.choice(world.chunkservers)
        whole = counts is not None and counts.total and counts.healthy == counts.total
        if not whole or self.director.restoring or not machine.process.alive or not has_full_redundancy(world):
            scheduler.later(0.1, self._lose_when_whole)
            return
        self.lull_until = 0.0
        world.note("fault", f"{machine.process.name} loses its disk")
        world.counts["disks lost"] += 1
        world.kill(machine.process, power=True)
        machine.format()
        scheduler.later(self.rng.uniform(1.0, 12.0), lambda: self.restart(machine.process))


def has_full_redundancy(world: World) -> bool:
    """Return whether every group has all its voters running and up to date."""
    hosts = {machine.host.member_id: machine.host for machine in world.chunkservers if machine.serving}
    groups = {group for host in hosts.values() for group in host.engine.groups}
    counts = world.copysets()
    if counts is None or len(groups) < counts.total:
        # Some groups exist on no running chunkserver.
        return False
    for group in groups:
        leaders = [
            status
            for host in hosts.values()
            if group in host.engine.groups and (status := host.status(group)).role.value == "leader"
        ]
        if len(leaders) != 1 or len(leaders[0].membership.voters) < 3 or leaders[0].membership.outgoing:
            return False
        for node in leaders[0].membership.voters:
            host = hosts.get(node)
            if host is None or group not in host.engine.groups:
                return False
            status = host.status(group)
            if status.corrupt or status.applied < leaders[0].commit:
                return False
    return True
