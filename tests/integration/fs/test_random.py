"""Random operations on two mounts, checked as they run, while programs and data processes are killed.

CURVE_TEST_SEED repeats the operations of a run, though not its timing. CURVE_TEST_ROUNDS makes a run longer.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from tests.integration.fs import random_compare, random_concurrent
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.random_io import READ_MODES
from tests.integration.fs.space import claim

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "4"))
SEED = int(os.environ.get("CURVE_TEST_SEED") or random.getrandbits(30))

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(300 + 100 * ROUNDS)]


class Program:
    """A process that runs one of the `random_*.py` scripts, and exits with an error when a check fails."""

    def __init__(self, script: str, seed: int, arguments: tuple[object, ...], directory: Path) -> None:
        self.script = script
        self.arguments = arguments
        self.log = directory / f"{script}-{seed}.out"
        command = [sys.executable, "-m", f"tests.integration.fs.random_{script}", str(seed)]
        with self.log.open("a") as out:
            self.process = subprocess.Popen(
                [*command, *map(str, arguments)], stdin=subprocess.PIPE, stdout=out, stderr=out
            )

    def operations(self) -> int:
        return self.log.read_bytes().count(b"\n")

    def last_operations(self) -> str:
        return "\n".join([f"--- {self.script} {self.arguments}", *self.log.read_text().splitlines()[-30:]])

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Programs:
    """The programs of one test."""

    def __init__(self, directory: Path) -> None:
        self.rng = random.Random(SEED)
        self.running: list[Program] = []
        self._folder = directory

    def start(self, script: str, *arguments: object) -> Program:
        self.running.append(Program(script, self.rng.getrandbits(40), arguments, self._folder))
        return self.running[-1]

    def kill_and_restart(self, program: Program) -> Program:
        self._check(program, None)
        program.kill()
        self.running.remove(program)
        return self.start(program.script, *program.arguments)

    def advance(self, operations: int) -> None:
        """Waits until every program has done this many more operations."""
        goals = {program: program.operations() + operations for program in self.running}

        def reached() -> bool:
            for program in self.running:
                self._check(program, None)
            return all(program.operations() >= goal for program, goal in goals.items())

        until(reached)

    def finish(self) -> None:
        for program in self.running:
            program.process.communicate(timeout=120)
            self._check(program, 0)

    def _check(self, program: Program, status: int | None) -> None:
        if program.process.poll() != status:
            summary = f"CURVE_TEST_SEED={SEED}: a program ended with status {program.process.poll()}"
            # Put the error first, because the summary of a test run shows only the start of this message.
            summary += ": " + program.log.read_text().rstrip().rpartition("\n")[2]
            pytest.fail(f"{summary}\n{program.last_operations()}", pytrace=False)


@contextmanager
def programs(directory: Path) -> Iterator[Programs]:
    print(f"CURVE_TEST_SEED={SEED}")
    started = Programs(directory)
    try:
        yield started
        started.finish()
    finally:
        for program in started.running:
            program.process.kill()
        for program in started.running:
            print(program.last_operations())


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def kill_a_data_process(files: FsPlayground, mounts: tuple[Path, Path], rng: random.Random) -> None:
    victim = rng.choice(mounts)
    print(f"killing the data process of {victim}")
    files.kill(files.data_process(victim))


def start_comparison(load: Programs, mounted: MountedFilesystem, local: Path) -> None:
    (local / "local").mkdir()
    load.start("compare", mounted.one, mounted.other, local / "local")
    for mount in (mounted.one, mounted.other):
        load.start("look", mount / "tree")


def announce_faults(load: Programs, local: Path) -> None:
    """Make the comparison leave out the calls that a mount which misses invalidations cannot keep up to date."""
    (local / "local" / random_compare.FAULTS).touch()
    load.advance(5)


def test_two_mounts_give_the_results_of_a_local_directory(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    with programs(tmp_path) as load:
        start_comparison(load, mounted, tmp_path)
        load.advance(150 * ROUNDS)
        announce_faults(load, tmp_path)
        for _ in range(ROUNDS // 2):
            load.advance(150)
            kill_a_data_process(files, (mounted.one, mounted.other), load.rng)
        load.advance(150)


@pytest.mark.slow
def test_two_mounts_give_the_results_of_a_local_directory_while_leaders_change(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    mounts = (mounted.one, mounted.other)
    with programs(tmp_path) as load:
        start_comparison(load, mounted, tmp_path)
        announce_faults(load, tmp_path)
        for number in range(ROUNDS):
            load.advance(150)
            leader = files.playground.identity(files.locate(mounted.name)[0][0])
            assert leader is not None
            if number % 2:
                print("killing the leader")
                files.kill(leader.pid)
                kill_a_data_process(files, mounts, load.rng)
                load.advance(100)
                files.heal()
            else:
                print("freezing the leader, which then returns with its old state")
                with frozen(leader.pid):
                    load.advance(100)
            load.advance(100)
            # The other mount goes on until the programs need the frozen one, which then has to catch up.
            victim = load.rng.choice(mounts)
            print(f"freezing the data process of {victim}")
            with frozen(files.data_process(victim)):
                time.sleep(load.rng.uniform(0.2, 2.0))
            load.advance(50)
            kill_a_data_process(files, mounts, load.rng)
        load.advance(150)


def test_concurrent_readers_and_lock_holders_see_only_correct_data(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    mounts = (mounted.one, mounted.other)
    random_concurrent.prepare(mounted.one, tmp_path)
    with programs(tmp_path) as load:
        writers = [load.start("concurrent", "append:single.log", mounted.one, tmp_path)]
        load.start("concurrent", "extend", mounted.one, tmp_path)
        for mount in mounts:
            for role in ("append:shared.log", "overwrite", "count", "count"):
                writers.append(load.start("concurrent", role, mount, tmp_path))
            for mode in READ_MODES:
                load.start("concurrent", f"follow:{mode}", mount, tmp_path)
        for number in range(ROUNDS):
            load.advance(10)
            for index in load.rng.sample(range(len(writers)), 3):
                writers[index] = load.kill_and_restart(writers[index])
            if number % 2:
                kill_a_data_process(files, mounts, load.rng)
        load.advance(10)
    for mount in mounts:
        random_concurrent.verify(mount, tmp_path)


@pytest.mark.parametrize("what", ["claim", "store"])
@pytest.mark.slow
def test_no_write_is_lost_silently_when_space_runs_out(files: FsPlayground, tmp_path: Path, what: str) -> None:
    with claim(files, f"random-{what}", "1Mi" if what == "claim" else "1Gi") as space, programs(tmp_path) as load:
        program = load.start("full", *space.paths, what)
        for _ in range(ROUNDS):
            with space.full("store", free=1 << 20) if what == "store" else nullcontext():
                refusals = program.log.read_text().count("no space")
                load.advance(20)
                for _ in range(50):
                    if program.log.read_text().count("no space") > refusals:
                        break
                    load.advance(5)
                else:
                    pytest.fail(f"the {what} never became full")
                kill_a_data_process(files, space.mounts, load.rng)
                load.advance(5)
            load.advance(5)
