"""Perform one chaos run: start the cluster and the load, inject faults, recover, and verify all data."""

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

from curve_storage.errors import CurveError
from curve_storage.playground.processes import ProcessIdentity, is_alive
from e2e.chaos import growth, plan, workloads
from e2e.chaos.copies import CopyChecker
from e2e.chaos.environment import CHUNKSERVERS, FILESYSTEM, METASERVERS, SERVICES, ChaosEnvironment
from e2e.chaos.faults import FaultInjector, Outcome
from e2e.chaos.load_generators import Load
from e2e.chaos.report import Report, table
from e2e.chaos.workloads import RESILIENT, VOLUMES, Workloads
from testkit.playground import replica_check

_HEALTHY_TIMEOUT = 240.0
# Seconds to wait for in-flight I/O after the loads are stopped.
_LOAD_STOP_TIMEOUT = 400.0
_WARM_UP_TIMEOUT = 60.0
# Seconds to wait for followers to apply their logs before replicas are reported as different.
_REPLICA_SYNC_TIMEOUT = 60.0
_SAMPLE_INTERVAL = 10.0
_MAX_ROUND_MINUTES = 15

TARGETS = {
    "chunkserver": CHUNKSERVERS,
    "chunkservers": ("chunkservers",),
    "mds": ("mds1", "mds2", "mds3"),
    "etcd": ("etcd",),
    "metadata": ("metadata",),
    "cluster": ("cluster",),
    "volumehost": ("volumehost",),
    "keeper": ("keeper",),
    "node": ("node",),
    "volume": RESILIENT,
    "any volume": VOLUMES,
}
ENCRYPTED_TARGETS = TARGETS | {"volume": (*RESILIENT, FILESYSTEM), "metaserver": METASERVERS}
ALL_TARGETS = ENCRYPTED_TARGETS | {"service": SERVICES}


@dataclass(frozen=True)
class Options:
    """Options of a run: `minutes` of fault injection, with `interval` seconds between faults on average."""

    directory: Path
    minutes: float
    seed: int
    interval: float
    encrypted: bool = False
    all_features: bool = False

    @property
    def no_kills_after(self) -> float:
        """The second from which no fault ends a process, so that a leak has time to show."""
        return self.minutes * 60 / 2 if self.all_features else math.inf


@dataclass
class Result:
    """The fault outcomes, problems and verification totals of a run."""

    outcomes: list[Outcome] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    verified: int = 0
    writes: int = 0
    chunks: int = 0
    trends: list[growth.Trend] = field(default_factory=list)
    cleaned: bool = False


class Run:
    """One chaos run, from startup to teardown."""

    def __init__(self, options: Options, report: Report) -> None:
        self.options = options
        self.report = report
        self.result = Result()
        self.world = ChaosEnvironment(
            options.directory, options.seed, report.log, encrypted=options.encrypted, all_features=options.all_features
        )
        self._copies: CopyChecker | None = None
        self._fatal_faults: list[asyncio.Task[None]] = []

    async def execute(self) -> Result:
        """Perform the run and return its result. The cluster is always torn down."""
        try:
            await self._work()
        except CurveError as error:
            self._problem(str(error))
        finally:
            for crash in self.world.find_crashes():
                self._problem(crash)
            self.report.log("taking everything down")
            problems = await self.world.down()
            for problem in problems:
                self.report.log(f"left behind: {problem}")
            self.result.cleaned = not problems
        return self.result

    def _problem(self, what: str) -> None:
        self.result.problems.append(what)
        self.report.event("problem", what=what)
        self.report.log(f"PROBLEM: {what}")

    async def _work(self) -> None:
        say = self.report.log
        options = self.options
        targets = ALL_TARGETS if options.all_features else ENCRYPTED_TARGETS if options.encrypted else TARGETS
        # The copies need the space that further extensions would take.
        extends = 1 if options.all_features else 10
        faults = plan.create_schedule(
            options.seed,
            options.minutes * 60,
            options.interval,
            targets,
            extends=extends,
            no_kills_after=options.no_kills_after,
        )
        self.report.event(
            "plan", seed=self.options.seed, faults=[{"number": f.number, "at": f.at, "what": str(f)} for f in faults]
        )
        await self.world.up()
        say("the cluster is healthy; creating volumes")
        work = await workloads.create(self.world, self.options.seed)
        try:
            for load in work.loads:
                load.start()
            await self._warm_up(work.loads)
            if self.world.standby:
                self._copies = CopyChecker(self.world, self.world.standby, work)
                await self._copies.start_replication()
            say(f"{len(work.loads)} loads on {len(VOLUMES)} volumes; {len(faults)} faults begin")
            async with self._checking_copies_and_usage():
                await self._faults(faults, work.loads)
            say("healing; waiting for a healthy cluster")
            await self._heal()
        except CurveError as error:
            # Carry on, so that the acknowledged writes are still verified.
            self._problem(str(error))
        except BaseException:
            for load in work.loads:
                load.abandon()
            raise
        await self._compare(work)

    async def _warm_up(self, loads: list[Load]) -> None:
        shadows = [load for load in loads if load.name.startswith("shadow")]
        deadline = time.monotonic() + _WARM_UP_TIMEOUT
        while any(load.waits.count < 20 for load in shadows):
            if workloads.first_problem(loads) or time.monotonic() > deadline:
                raise CurveError(workloads.first_problem(loads) or "the load generators did not start completing I/O")
            await asyncio.sleep(0.2)

    @contextlib.asynccontextmanager
    async def _checking_copies_and_usage(self) -> AsyncIterator[None]:
        """In a run with all features, make copies and sample the daemons' usage while the block runs."""
        if self._copies is None:
            yield
            return
        stopping = asyncio.Event()
        tasks = [
            asyncio.create_task(self._check_copies(self._copies, stopping)),
            asyncio.create_task(self._look_for_leaks(stopping)),
        ]
        try:
            yield
            stopping.set()
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _check_copies(self, copies: CopyChecker, stopping: asyncio.Event) -> None:
        try:
            await copies.repeat(stopping)
        except (CurveError, OSError) as error:
            self._problem(str(error))

    async def _look_for_leaks(self, stopping: asyncio.Event) -> None:
        await asyncio.sleep(self.options.no_kills_after)
        await asyncio.gather(*self._fatal_faults)
        samples: dict[tuple[str, ProcessIdentity], list[growth.Sample]] = defaultdict(list)
        while not stopping.is_set():
            await asyncio.sleep(_SAMPLE_INTERVAL)
            for known, name in (await asyncio.to_thread(self.world.daemons)).items():
                if sample := growth.take_sample(known.pid, time.monotonic()):
                    samples[name, known].append(sample)
                    self.report.event("usage", process=name, memory=sample.memory, descriptors=sample.descriptors)
        for (name, known), each in samples.items():
            if trend := growth.find_trend(name, each):
                self.result.trends.append(trend)
                if trend.keeps_growing:
                    self._problem(f"the usage keeps growing: {trend}")
                if not is_alive(known):
                    self._problem(f"{name} exited although no fault ended it")
        longest = max((trend.seconds for trend in self.result.trends), default=0.0)
        if longest < growth.MIN_JUDGED_SECONDS:
            self.report.log(f"leaks were not checked, because the daemons were watched for only {longest:.0f} s")

    async def _faults(self, faults: list[plan.Fault], loads: list[Load]) -> None:
        begun = time.monotonic()
        doing = FaultInjector(self.world)
        end = begun + self.options.minutes * 60
        tasks = []
        for fault in faults:
            await asyncio.sleep(max(0.0, begun + fault.at - time.monotonic()))
            if any(problem.lost for load in loads for problem in load.problems):
                self.report.log("data was lost; no further faults will be injected")
                break
            # With all features, `CopyChecker` rotates the key, and keeps the old ones for its backups.
            if self.options.encrypted and not self.options.all_features:
                await self.world.rotate_key(remove_unused=True)
            # On a busy machine, earlier faults can delay this one into the time in which processes must keep running.
            is_fatal = fault.kind.action in plan.ENDS_PROCESSES
            deadline = min(end, begun + self.options.no_kills_after) if is_fatal else end
            tasks.append(asyncio.create_task(self._inject_fault(doing, fault, loads, deadline)))
            if is_fatal:
                self._fatal_faults.append(tasks[-1])
        await asyncio.gather(*tasks)

    async def _inject_fault(self, doing: FaultInjector, fault: plan.Fault, loads: list[Load], deadline: float) -> None:
        self.report.begun(fault.number, str(fault))
        outcome = await doing.inject(fault, deadline)
        outcome.waits = self._waits(outcome, loads)
        self.result.outcomes.append(outcome)
        self.report.fault(outcome)
        if outcome.problem:
            self.result.problems.append(f"#{fault.number} {fault}: {outcome.problem}")

    def _waits(self, outcome: Outcome, loads: list[Load]) -> dict[str, float]:
        """Return each volume's longest I/O stall between the start of a fault and one second after recovery."""
        if outcome.skipped:
            return {}
        found: dict[str, float] = {}
        for load in loads:
            wait = load.waits.longest(outcome.started, outcome.restored + 1.0, time.monotonic())
            found[load.volume] = max(found.get(load.volume, 0.0), round(wait, 2))
        return found

    async def _heal(self) -> None:
        # After repeated I/O errors, the MDS tries to drain a disk until an administrator declares it healthy.
        await self.world.activate_disks()
        await self.world.wait_until("the cluster to be healthy", _HEALTHY_TIMEOUT, self.world.healthy)
        self.report.log("healthy")

    async def _compare(self, work: Workloads) -> None:
        say = self.report.log
        result = self.result
        say("ending the loads")
        stopped = await asyncio.gather(*(asyncio.to_thread(load.stop, _LOAD_STOP_TIMEOUT) for load in work.loads))
        for load, done in zip(work.loads, stopped, strict=True):
            if not done:
                self._problem(f"{load.name}: in-flight I/O did not complete")
        if not all(stopped):
            return
        if self.options.encrypted:
            # A new mount cannot answer from the memory of the one that wrote the files.
            await self.world.curve("fs", "umount", str(self.world.mount_point))
            await self.world.curve("fs", "mount", FILESYSTEM, str(self.world.mount_point))
        say("comparing every acknowledged byte")
        for load in work.loads:
            await asyncio.to_thread(load.verify)
            rounds = getattr(getattr(load, "job", None), "rounds", None)
            writes = getattr(getattr(load, "shadow", None), "writes", None)
            what = f"{rounds} rounds" if rounds is not None else f"{writes} writes acknowledged"
            say(f"  {load.name}: {what}, {load.verified >> 20} MiB compared, {len(load.problems)} problems")
            result.verified += load.verified
            result.writes += load.waits.count
            for problem in load.problems:
                self._problem(problem.what)
        for problem_text in await asyncio.to_thread(work.finish):
            self._problem(problem_text)
        if self.options.encrypted:
            say("authenticating all objects of the encrypted file system")
            await self.world.curve("fs", "fsck", FILESYSTEM, "--data")
        say("comparing replicas")
        found = await replica_check.compare(
            self.world.mds, self.world.layout.keyring, list(VOLUMES), timeout=_REPLICA_SYNC_TIMEOUT
        )
        result.chunks = found.chunks
        for different in found.different:
            self._problem(f"replicas differ: {different}")
        if self._copies:
            say("moving the replicated volumes to the standby site")
            await self._copies.move_to_standby()
            say(f"  {self._copies.rounds} rounds of copies, {self._copies.verified >> 20} MiB compared")
            result.verified += self._copies.verified
            if self._copies.rounds < self.options.minutes // _MAX_ROUND_MINUTES:
                self._problem(f"only {self._copies.rounds} rounds of copies were completed")
        # Recompute the stalls, because fio reports its latencies only after each pass.
        for outcome in result.outcomes:
            outcome.waits = self._waits(outcome, work.loads)
            self.report.event("stalls", number=outcome.fault.number, longest_stall=outcome.waits)


def summary(result: Result, options: Options) -> list[str]:
    """Return the lines of the final report: statistics per fault type, problems, and the overall result."""
    done = [outcome for outcome in result.outcomes if not outcome.skipped]
    skipped = len(result.outcomes) - len(done)
    longest = max((seconds for outcome in done for seconds in outcome.waits.values()), default=0.0)
    return [
        *table(result.outcomes),
        *map(str, result.trends),
        *(f"PROBLEM: {problem}" for problem in result.problems),
        f"seed {options.seed}: {len(done)} faults ({skipped} skipped) in {options.minutes:g} minutes, "
        f"longest stall {longest:.2f} s, {result.writes} requests, {result.verified >> 20} MiB compared, "
        f"replicas of {result.chunks} chunks compared: {'nothing lost' if passed(result) else 'FAILED'}",
    ]


def passed(result: Result) -> bool:
    """Return whether the run injected at least one fault, found no problem and cleaned up completely."""
    return not result.problems and result.cleaned and any(not outcome.skipped for outcome in result.outcomes)
