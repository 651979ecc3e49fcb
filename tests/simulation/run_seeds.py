"""Run many simulation seeds in parallel: python -m tests.simulation.run_seeds --seeds 100000.

--seeds runs consecutive seeds from --base and saves its progress in build/sim-seeds.json, so the same command resumes
after an interruption. --new runs that many random seeds of each kind, and --seconds runs random seeds for that long;
with both, the first limit reached applies. The same base and kinds, in any order, give the same seeds. A failed seed
is printed with its last 100 events and the command that reproduces it. The exit status is 1 if a seed failed.
"""

import argparse
import itertools
import json
import math
import os
import random
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path

from tests.simulation.runtime import compiled
from tests.simulation.seed_kinds import FAILED, KINDS

ROOT = Path(__file__).resolve().parents[2]
STATE = ROOT / "build" / "sim-seeds.json"
EVERY = 10.0
"""The interval between progress lines, in seconds."""

Failure = tuple[str, str]


def run(kind: str, seed: int) -> Failure | None:
    """Run one seed, and return the failure with its last 100 events, or None if it passed."""
    try:
        KINDS[kind](seed)
    except Exception as error:
        source: BaseException | None = error
        while source is not None and not getattr(source, "trace", None):
            source = source.__cause__
        lines = getattr(source, "trace", []) or traceback.format_exc().splitlines()
        trace = [str(line) for line in lines[-100:]]
        return f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else ''}", "\n".join(trace)
    return None


class State:
    """The saved progress of --seeds for one kind and base: the next seed and the failed ones."""

    def __init__(self, path: Path, kind: str, base: int) -> None:
        self._path = path
        self._key = f"{kind} {base}"
        mine = self._load().get(self._key, {})
        self.next = int(mine.get("next", base))
        self.failed: dict[str, str] = dict(mine.get("failed", {}))
        self._done: set[int] = set()

    def _load(self) -> dict[str, dict[str, object]]:
        try:
            found = json.loads(self._path.read_text())
        except FileNotFoundError:
            return {}
        except ValueError as error:
            raise SystemExit(f"{self._path} is not readable ({error}): remove it to begin anew") from error
        return dict(found)

    def done(self, seed: int) -> None:
        """Record a finished seed. Seeds finish in any order, so `next` stops at the first unfinished one."""
        self._done.add(seed)
        while self.next in self._done:
            self._done.discard(self.next)
            self.next += 1

    def save(self) -> None:
        # Reload the file first, because runs of other kinds also write it.
        everything = self._load()
        everything[self._key] = {"next": self.next, "failed": self.failed}
        self._path.parent.mkdir(exist_ok=True)
        fresh = self._path.with_suffix(".new")
        fresh.write_text(json.dumps(everything, indent=1))
        fresh.replace(self._path)


def repeat(kind: str, seed: int) -> str:
    return f"python -m tests.simulation.run_seeds --kind {kind} --seed {seed}"


def report(kind: str, seed: int, failure: Failure) -> None:
    print(f"\nFAILED {kind} seed {seed}: {failure[0]}\n{failure[1]}")
    print(f"repeat: {repeat(kind, seed)}")
    print(f"keep:   echo '{kind} {seed} <what was wrong>' >> {FAILED.relative_to(ROOT)}", flush=True)


class Runner:
    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._started = self._told = time.monotonic()
        self.finished = 0
        self.failures = 0

    def run(self, work: Iterator[tuple[str, int]], states: dict[str, State], what: str) -> None:
        waiting: dict[Future[Failure | None], tuple[str, int]] = {}
        with ProcessPoolExecutor(self._workers) as pool:
            try:
                more = True
                while more or waiting:
                    while more and len(waiting) < 2 * self._workers:
                        item = next(work, None)
                        if item is None:
                            more = False
                        else:
                            waiting[pool.submit(run, *item)] = item
                    done, _ = wait(waiting, timeout=1.0, return_when=FIRST_COMPLETED)
                    for future in done:
                        self._ended(*waiting.pop(future), future.result(), states)
                    self._progress(states, what)
            finally:
                for future in waiting:
                    future.cancel()
                for state in states.values():
                    state.save()
        self._progress(states, what, now=True)

    def _ended(self, kind: str, seed: int, failure: Failure | None, states: dict[str, State]) -> None:
        self.finished += 1
        state = states.get(kind)
        if failure is not None:
            self.failures += 1
            report(kind, seed, failure)
            if state is not None:
                state.failed[str(seed)] = failure[0]
        if state is not None:
            state.done(seed)

    def _progress(self, states: dict[str, State], what: str, *, now: bool = False) -> None:
        time_ = time.monotonic()
        if not now and time_ - self._told < EVERY:
            return
        self._told = time_
        elapsed = time_ - self._started
        for state in states.values():
            state.save()
        rate = self.finished / max(elapsed, 0.1)
        print(f"{self.finished} {what}, {self.failures} failed, {elapsed:.0f} s, {rate:.1f}/s", flush=True)


def fresh(kinds: list[str], base: int, until: float = math.inf, limit: int | None = None) -> Iterator[tuple[str, int]]:
    """Yield random seeds for each kind in turn, up to `limit` of each or until the monotonic time `until`."""
    rng = random.Random(base)
    for _ in itertools.count() if limit is None else range(limit):
        if time.monotonic() >= until:
            return
        for kind in sorted(kinds):
            yield kind, rng.randrange(1 << 31)


def run_new(runner: Runner, kinds: list[str], base: int, seconds: float | None, limit: int | None) -> None:
    """Run random seeds for at most `seconds`, and at most `limit` of each kind. None means no limit."""
    bounds = [f"{limit} of each"] * (limit is not None) + [f"{seconds or 0:.0f} s"] * (seconds is not None)
    print(f"new seeds of {', '.join(kinds)}, {' or '.join(bounds)}, base {base}", flush=True)
    until = math.inf if seconds is None else time.monotonic() + seconds
    runner.run(fresh(kinds, base, until, limit), {}, "new seeds")
    done = runner.finished // len(kinds)
    if limit is not None and done < limit:
        print(f"the time was over after {done} of {limit} seeds of each kind", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kind", choices=sorted(KINDS), action="append", help="all when not given")
    parser.add_argument("--seeds", type=int, help="how many, of each kind")
    parser.add_argument("--new", type=int, help="so many new seeds of each kind")
    parser.add_argument("--seconds", type=float, help="new seeds for so long")
    parser.add_argument("--seed", type=int, help="this one only")
    parser.add_argument("--base", type=int, help="the first seed (1); of new ones: what they are drawn from")
    parser.add_argument("--workers", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--state", type=Path, default=STATE)
    parser.add_argument("--compiled", action="store_true", help="whole clusters, faster: after `make compiled`")
    arguments = parser.parse_args()
    kinds = arguments.kind or list(KINDS)
    drawn = arguments.new is not None or arguments.seconds is not None
    if drawn + (arguments.seeds is not None) + (arguments.seed is not None) != 1:
        parser.error("say one of --seeds, --seed, --new and --seconds; only the last two go together")
    for name in ("seeds", "new", "seconds", "workers"):
        value = getattr(arguments, name)
        if value is not None and value <= 0:
            parser.error(f"--{name}: {value} is not above 0")
    if arguments.compiled:
        if kinds != ["cluster"]:
            parser.error("--compiled needs --kind cluster, and no other kind")
        compiled.use()
    runner = Runner(arguments.workers)
    if arguments.seed is not None:
        if len(kinds) != 1:
            parser.error("--seed needs one --kind")
        failure = run(kinds[0], arguments.seed)
        if failure is not None:
            report(kinds[0], arguments.seed, failure)
        print(f"{kinds[0]} seed {arguments.seed}: {'failed' if failure else 'ok'}")
        raise SystemExit(1 if failure else 0)
    if drawn:
        base = arguments.base if arguments.base is not None else random.SystemRandom().randrange(1 << 31)
        run_new(runner, kinds, base, arguments.seconds, arguments.new)
        raise SystemExit(1 if runner.failures else 0)
    base = arguments.base if arguments.base is not None else 1
    states = {kind: State(arguments.state, kind, base) for kind in kinds}
    earlier = 0
    for kind, state in states.items():
        if state.next > base:
            print(f"{kind}: goes on at seed {state.next}, {len(state.failed)} failed before ({arguments.state})")
        earlier += sum(int(seed) < base + arguments.seeds for seed in state.failed)
    for kind, state in states.items():
        work = ((kind, seed) for seed in range(state.next, base + arguments.seeds))
        runner.run(work, {kind: state}, f"seeds (now {kind})")
    raise SystemExit(1 if runner.failures or earlier else 0)


if __name__ == "__main__":
    main()
