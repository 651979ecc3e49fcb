"""Measure PVC and pod startup times on the running test cluster (`make up COMPILED=1 DISK_GIB=6`).

It measures the time from creating a PVC until it is Bound, from creating a pod and its PVC until the pod is Ready, and
from creating `--burst` PVCs together until the last is Bound. Times come from API server watches, so polling adds no
delay. All objects are labeled and deleted afterwards, including those left by a killed run.
"""

import argparse
import codecs
import json
import os
import secrets
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.harness import output
from bench.harness.goals import Goal, verdict_for_upper_limit
from bench.harness.latency_probe import median_and_max
from curve_storage.errors import CurveError
from testkit.installation.workload import DEFAULT, claim, pod
from testkit.playground.cluster import LogFunction, progress
from testkit.testcluster.cluster import KubeCluster

LABEL = "curve-bench"
GOALS = {"bound": Goal(1.0, 1.0), "ready": Goal(5.0, 5.0), "burst": Goal(30.0, 30.0)}
TIMEOUT = 180.0


@dataclass
class Figures:
    """The measured seconds for each round, and the number of PVCs (`claims`) in a burst."""

    bound: list[float] = field(default_factory=list)
    ready: list[float] = field(default_factory=list)
    burst: list[float] = field(default_factory=list)
    claims: int = 0


def is_bound(item: Mapping[str, Any]) -> bool:
    return bool(item.get("status", {}).get("phase") == "Bound")


def is_ready(item: Mapping[str, Any]) -> bool:
    conditions = item.get("status", {}).get("conditions") or []
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


class Watch:
    """Records the monotonic time at which each watched object first met a condition."""

    def __init__(self, condition: Callable[[Mapping[str, Any]], bool]) -> None:
        self._condition = condition
        self._changed = threading.Condition()
        self.moments: dict[str, float] = {}
        self.ended = ""

    def see(self, item: Mapping[str, Any], moment: float) -> None:
        if self._condition(item):
            with self._changed:
                self.moments.setdefault(str(item["metadata"]["name"]), moment)
                self._changed.notify_all()

    def end(self, why: str) -> None:
        with self._changed:
            self.ended = why or "the watch has ended"
            self._changed.notify_all()

    def last(self, names: list[str], timeout: float) -> float:
        """Wait until all named objects have met the condition, and return the latest time.

        Raises:
            RuntimeError: The timeout expired or the watch ended first.
        """
        deadline = time.monotonic() + timeout
        with self._changed:
            while True:
                missing = [name for name in names if name not in self.moments]
                if not missing:
                    return max(self.moments[name] for name in names)
                left = deadline - time.monotonic()
                if left <= 0 or self.ended:
                    why = self.ended or f"not within {timeout:g} s"
                    raise RuntimeError(f"{len(missing)} of {len(names)}, such as {missing[0]}: {why}")
                self._changed.wait(left)


def documents(read: Callable[[int], str]) -> Iterator[dict[str, Any]]:
    """Yield each document from a stream of concatenated JSON as soon as it is complete. `read` returns "" at EOF."""
    decoder = json.JSONDecoder()
    buffer = ""
    while True:
        buffer = buffer.lstrip()
        try:
            found, end = decoder.raw_decode(buffer)
        except ValueError:
            more = read(65536)
            if not more:
                return
            buffer += more
            continue
        yield found
        buffer = buffer[end:]


@contextmanager
def watching(box: KubeCluster, kind: str, condition: Callable[[Mapping[str, Any]], bool]) -> Iterator[Watch]:
    watch = Watch(condition)
    argv = box.command("kubectl", "get", kind, "-n", DEFAULT, "-l", LABEL, "--watch", "-o", "json")
    process = subprocess.Popen(
        argv,
        env={**os.environ, **box.environment()},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=False,
        bufsize=0,
    )
    assert process.stdout is not None
    out = process.stdout
    decoder = codecs.getincrementaldecoder("utf-8")()

    def follow() -> None:
        for item in documents(lambda limit: decoder.decode(out.read(limit))):
            for each in item.get("items", [item]):
                watch.see(each, time.monotonic())
        watch.end((process.stderr.read() if process.stderr else b"").decode().strip())

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    try:
        yield watch
    finally:
        process.terminate()
        process.wait(20)
        thread.join(20)


def labelled(document: dict[str, Any]) -> dict[str, Any]:
    document["metadata"]["labels"] = {LABEL: ""}
    return document


class Measurement:
    """Runs the measurements and cleans up the objects that they create."""

    def __init__(self, box: KubeCluster, options: argparse.Namespace, report: LogFunction) -> None:
        self._box = box
        self._options = options
        self._say = report
        self.figures = Figures(claims=options.burst)
        self._run = secrets.token_hex(3)

    def all(self) -> None:
        self.clean()
        try:
            for number in range(self._options.rounds):
                self._claim_and_pod(number)
            for number in range(self._options.bursts):
                self._burst(number)
        finally:
            self.clean()

    def clean(self) -> None:
        kubectl = self._box.kubectl
        for kind in ("pod", "pvc"):
            kubectl("delete", kind, "-n", DEFAULT, "-l", LABEL, "--ignore-not-found", "--timeout=170s", timeout=180)
        self._box.wait("benchmark volumes gone", lambda: not self._volumes(), TIMEOUT)

    def _volumes(self) -> list[str]:
        found = self._box.get("pv")["items"]
        refs = [item["spec"].get("claimRef", {}).get("name", "") for item in found]
        return [name for name in refs if name.startswith(f"{LABEL}-")]

    def _claim_and_pod(self, number: int) -> None:
        alone, used = (f"{LABEL}-{self._run}-{what}-{number}" for what in ("claim", "used"))
        with watching(self._box, "pvc", is_bound) as claims, watching(self._box, "pod", is_ready) as pods:
            started = time.monotonic()
            self._box.apply(labelled(claim(alone)))
            self.figures.bound.append(claims.last([alone], TIMEOUT) - started)
            started = time.monotonic()
            self._box.apply(labelled(claim(used)), labelled(pod(used, used, "sleep 3600")))
            self.figures.ready.append(pods.last([used], TIMEOUT) - started)
        self._say(f"round {number + 1}: bound {self.figures.bound[-1]:.2f} s, ready {self.figures.ready[-1]:.2f} s")
        self.clean()

    def _burst(self, number: int) -> None:
        names = [f"{LABEL}-{self._run}-burst-{number}-{n}" for n in range(self._options.burst)]
        with watching(self._box, "pvc", is_bound) as claims:
            started = time.monotonic()
            self._box.apply(*[labelled(claim(name)) for name in names])
            self.figures.burst.append(claims.last(names, TIMEOUT) - started)
        self._say(f"burst {number + 1}: {len(names)} claims bound after {self.figures.burst[-1]:.2f} s")
        self.clean()


def table(figures: Figures) -> Table:
    out = output.columns(("WHAT", "ROUNDS", "MEDIAN", "WORST", "AT MOST", "VERDICT"), left=("WHAT", "VERDICT"))
    for what, key, values in (
        ("PVC → Bound", "bound", figures.bound),
        ("pod with a new volume → Ready", "ready", figures.ready),
        (f"burst of {figures.claims} PVCs, all Bound", "burst", figures.burst),
    ):
        if values:
            middle, worst = median_and_max(values)
            verdict = verdict_for_upper_limit(GOALS[key], worst)
            out.add_row(
                what, str(len(values)), f"{middle:.2f} s", f"{worst:.2f} s", f"{GOALS[key].acceptable:g} s",
                "met" if verdict == "aim" else verdict,
            )  # fmt: skip
    return out


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.kubernetes", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="number of single PVC and pod measurements")
    parser.add_argument("--bursts", type=int, default=1)
    parser.add_argument("--burst", type=int, default=100, help="number of PVCs in a burst")
    parser.add_argument("--output", type=Path, default=Path("build/kubernetes.json"))
    options = parser.parse_args(argv)
    if options.burst < 1 or options.rounds < 0 or options.bursts < 0:
        parser.error("numbers must not be negative, and a burst has at least one claim")
    return options


def main() -> None:
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    box = KubeCluster()
    if not box.running():
        sys.exit("bench: the test cluster is not running; start it with `make up COMPILED=1 DISK_GIB=6`")
    measurement = Measurement(box, options, progress())
    try:
        measurement.all()
    except (CurveError, RuntimeError) as error:
        sys.exit(f"bench: {error}")
    output.write(options.output, asdict(measurement.figures))
    out = output.console(120)
    out.print(table(measurement.figures))
    out.print(f"written to {options.output}")
    output.exit_if_missed(table(measurement.figures))


if __name__ == "__main__":
    main()
