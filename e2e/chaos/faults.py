"""Inject the planned faults, remove them after their duration, and wait for recovery."""

import asyncio
import signal
import time
from dataclasses import dataclass, field

from curve_storage.errors import CurveError, Unavailable
from curve_storage.playground.processes import ProcessIdentity, is_alive, send
from curve_storage.units import parse_size
from e2e.chaos.environment import CHUNKSERVERS, FILESYSTEM, METADATA, ChaosEnvironment
from e2e.chaos.plan import Action, Domain, Fault
from testkit.playground import network

# Timeouts in seconds. They are far above what an idle machine needs, because the machine may be busy with other work.
# Time allowed for recovery from an earlier fault before the next one is skipped.
_PRECONDITION_TIMEOUT = 300.0
_RECOVERY_TIMEOUT = 300.0
# Time allowed for a chunkserver to notice that its disk has failed.
_EXIT_TIMEOUT = 120.0
_COMMAND_TIMEOUT = 300.0


@dataclass
class Outcome:
    """The result of one injected fault.

    `started`, `cured` and `restored` are monotonic times: when the fault was injected, when it was removed, and when
    its domains were healthy again. `waits` maps each volume to its longest I/O stall in seconds.
    """

    fault: Fault
    started: float = 0.0
    cured: float = 0.0
    restored: float = 0.0
    notes: list[str] = field(default_factory=list)
    skipped: str = ""
    problem: str = ""
    waits: dict[str, float] = field(default_factory=dict)


class FaultInjector:
    """Injects faults, one at a time within a domain and concurrently across domains."""

    def __init__(self, world: ChaosEnvironment) -> None:
        self._world = world
        self._locks = {domain: asyncio.Lock() for domain in Domain}
        self._ready = {
            Domain.REPLICAS: world.replicas_ready,
            Domain.METADATA: world.metadata_ready,
            Domain.NODE: world.node_ready,
            Domain.SERVICES: world.services_ready,
        }

    async def inject(self, fault: Fault, deadline: float) -> Outcome:
        """Inject one fault, wait for recovery, and record any CurveError in the returned outcome.

        The fault is skipped if earlier faults delay it beyond `deadline` (monotonic time).
        """
        outcome = Outcome(fault)
        held = [self._locks[domain] for domain in Domain if domain in fault.kind.domains]
        for lock in held:
            await lock.acquire()
        try:
            try:
                if time.monotonic() <= deadline:
                    await self._await_recovery(fault, _PRECONDITION_TIMEOUT)
            except CurveError as error:
                outcome.skipped = str(error)
                return outcome
            if time.monotonic() > deadline:
                outcome.skipped = "earlier faults delayed it for too long"
                return outcome
            outcome.started = time.monotonic()
            try:
                await self._apply(fault, outcome)
            except CurveError as error:
                outcome.problem = str(error)
            outcome.cured = outcome.cured or time.monotonic()
            try:
                await self._await_recovery(fault, _RECOVERY_TIMEOUT)
            except CurveError as error:
                outcome.problem = outcome.problem or f"not restored: {error}"
            outcome.restored = time.monotonic()
        finally:
            for lock in held:
                lock.release()
        return outcome

    async def _await_recovery(self, fault: Fault, seconds: float) -> None:
        for domain in Domain:
            if domain in fault.kind.domains:
                await self._world.wait_until(domain.value, seconds, self._ready[domain])

    async def _apply(self, fault: Fault, outcome: Outcome) -> None:
        world = self._world
        target = fault.target
        action = fault.kind.action
        match action:
            case Action.KILL:
                await self._kill((target,), fault, outcome)
            case Action.KILL_ALL:
                names = {"chunkservers": CHUNKSERVERS, "metadata": METADATA, "cluster": (*METADATA, *CHUNKSERVERS)}
                await self._kill(names[target], fault, outcome)
            case Action.STOP:
                known = world.process(target)
                send(known, signal.SIGSTOP)
                await asyncio.sleep(fault.seconds)
                send(known, signal.SIGCONT)
            case Action.CUT | Action.CUT_INCOMING | Action.CUT_OUTGOING | Action.LOSE_PACKETS | Action.SLOW_CABLE:
                await self._disrupt_network(fault)
            case Action.DISK_FULL:
                disks = list(world.disks.values()) if target == "chunkservers" else [world.disks[target]]
                taken = [await asyncio.to_thread(disk.fill) for disk in disks]
                outcome.notes.append(f"{sum(taken) >> 20} MiB of ballast")
                await asyncio.sleep(fault.seconds)
                for disk in disks:
                    await asyncio.to_thread(disk.free)
            case Action.DISK_SLOW:
                delay = 5 + round(fault.strength * 195)
                outcome.notes.append(f"{delay} ms")
                await asyncio.to_thread(world.disks[target].send_command, f"slow {delay}")
                await asyncio.sleep(fault.seconds)
                await asyncio.to_thread(world.disks[target].send_command, "ok")
            case Action.DISK_EIO_WRITE | Action.DISK_EIO_SYNC | Action.DISK_EIO_READ:
                await self._eio(fault, outcome)
            case Action.KILL_DATA_PROCESS:
                known = await world.data_process(target)
                send(known, signal.SIGKILL)
                outcome.cured = time.monotonic()
                await self._replaced(target, known)
            case Action.STOP_DATA_PROCESS:
                known = await world.data_process(target)
                send(known, signal.SIGSTOP)
                await asyncio.sleep(fault.seconds)
                outcome.notes.append("not replaced meanwhile" if is_alive(known) else "replaced meanwhile")
                send(known, signal.SIGCONT)
            case Action.KILL_HOST_AND_DATA:
                known = await world.data_process(target)
                async with world.hold("volumehost"):
                    world.signal(("volumehost",), signal.SIGKILL)
                    send(known, signal.SIGKILL)
                    await asyncio.sleep(fault.seconds)
                outcome.cured = time.monotonic()
                await self._replaced(target, known)
            case Action.UPGRADE:
                command = ("fs", "upgrade") if target == FILESYSTEM else ("volume", "upgrade", target)
                await self._run_with_retries(outcome, *command)
            case Action.EXTEND:
                await self._extend(target, outcome)

    async def _kill(self, names: tuple[str, ...], fault: Fault, outcome: Outcome) -> None:
        async with self._world.hold(*names):
            self._world.signal(names, signal.SIGKILL)
            await asyncio.sleep(fault.seconds)
        outcome.cured = time.monotonic()

        async def running() -> str | None:
            missing = [name for name in names if not is_alive(self._world.layout.state.identity(name))]
            return f"{', '.join(missing)} not started" if missing else None

        await self._world.wait_until("the restart", _RECOVERY_TIMEOUT, running)

    async def _replaced(self, volume: str, old: ProcessIdentity) -> None:
        async def another() -> str | None:
            return None if await self._world.data_process(volume) != old else f"{volume}: still the old data process"

        await self._world.wait_until("the replacement", _RECOVERY_TIMEOUT, another)

    async def _disrupt_network(self, fault: Fault) -> None:
        seat = self._world.endpoints[fault.target]
        match fault.kind.action:
            case Action.CUT:
                network.disconnect(seat)
            case Action.CUT_INCOMING:
                network.drop(seat, incoming=True, outgoing=False)
            case Action.CUT_OUTGOING:
                network.drop(seat, incoming=False, outgoing=True)
            case Action.LOSE_PACKETS:
                network.drop(seat, incoming=True, outgoing=True, percent=2 + round(fault.strength * 18))
            case _:
                network.slow(seat, 2000 + round(fault.strength * 8000))
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            network.heal(seat)

    async def _eio(self, fault: Fault, outcome: Outcome) -> None:
        """Make a disk return EIO for a while, then repair it and let the chunkserver restart.

        The chunkserver must exit after a failed write or sync. After the restart it must recover from its WAL and the
        other replicas.
        """
        world = self._world
        name = fault.target
        disk = world.disks[name]
        operation = {Action.DISK_EIO_WRITE: "write", Action.DISK_EIO_SYNC: "sync"}.get(fault.kind.action, "read")
        fraction = 1.0 if operation == "sync" else 0.1 + 0.9 * fault.strength
        async with world.hold(name):
            before = await asyncio.to_thread(disk.send_command, "failed")
            if operation == "read":
                await asyncio.to_thread(disk.drop_page_cache)
            await asyncio.to_thread(disk.send_command, f"eio {fraction:.2f} {operation}")
            await asyncio.sleep(fault.seconds)
            after = await asyncio.to_thread(disk.send_command, "failed")
            hurt = sum(after.values()) - sum(before.values())
            outcome.notes.append(f"{hurt} operations failed")
            if operation != "read" and hurt and not await world.wait_for_exit(name, _EXIT_TIMEOUT):
                outcome.problem = f"{name} kept running after its disk failed to {operation}"
            elif not is_alive(world.layout.state.identity(name)):
                outcome.notes.append("the chunkserver ended")
            world.signal((name,), signal.SIGKILL)
            if not await world.wait_for_exit(name, _EXIT_TIMEOUT):
                raise Unavailable("the chunkserver did not exit after SIGKILL", where=name)
            outcome.notes.append(f"file system {await asyncio.to_thread(disk.repair)}")

    async def _extend(self, target: str, outcome: Outcome) -> None:
        world = self._world
        size = next(one.size for one in await world.attachments() if one.path == target)
        wanted = size + parse_size("1Gi")
        await self._run_with_retries(outcome, "volume", "extend", target, "--size", str(wanted))

        async def larger() -> str | None:
            sizes = {one.path: one.size for one in await world.attachments()}
            return None if sizes.get(target) == wanted else f"{target} has {sizes.get(target)} bytes, not {wanted}"

        await world.wait_until("the device to grow", _COMMAND_TIMEOUT, larger)

    async def _run_with_retries(self, outcome: Outcome, *arguments: str) -> None:
        """Run a CLI command with retries, because a concurrent fault may make it fail temporarily."""
        deadline = time.monotonic() + _COMMAND_TIMEOUT
        attempts = 0
        while True:
            attempts += 1
            try:
                await self._world.curve(*arguments)
                break
            except CurveError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.5)
        if attempts > 1:
            outcome.notes.append(f"done at attempt {attempts}")
