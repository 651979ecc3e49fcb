"""Run one part of the published benchmark on one system, inside a sandbox. Only `python -m bench.peers` runs this."""

import argparse
import math
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.harness import block_jobs, database_jobs, output, two_mount_jobs, used_volume
from bench.harness.steps import Meter, Step
from bench.peers import systems, upstream
from bench.peers.results import CEPH_DIRECT, CEPH_LOOP, Part, Rates, Settings
from curve_storage.consensus.config import ConsensusConfig
from curve_storage.units import CHUNK_SIZE, MiB
from testkit import sandbox
from testkit.playground.cluster import progress

TEMPLATES = "templates"
"""The directory of the workspace that has the initial databases."""

_FIO_JOBS = {job.key: job for job in block_jobs.JOBS}
# Reads come first, and random writes last, because their checkpoints would slow down later jobs.
_VOLUME_JOBS = {
    "read_4k_qd1": "4 KiB random reads, depth 1",
    "read_4k_qd32": "4 KiB random reads, depth 32",
    "read_1m_qd4": "1 MiB sequential reads, depth 4",
    "write_1m_qd4": "1 MiB sequential writes, depth 4",
    "write_4k_qd1": "4 KiB random writes, depth 1",
    "write_4k_qd32": "4 KiB random writes, depth 32",
}
_SUSTAINED_JOB = "write_4k_qd32"
"""This job runs once for a whole checkpoint interval. A median of short rounds would leave out the checkpoints."""
_FILE_JOBS = (
    "creates", "shared_directory", "tree", "large_file", "four_large_files", "random_reads", "synced_appends",
    "database_pages",
)  # fmt: skip
_FILE_SCALE = 0.5
_SMALL_AREA = 128 * MiB
_ROUND_SECONDS = 2
_UPSTREAM_SECONDS = 5
_WARM_UP_SECONDS = 60
_IDLE_WRITER_SECONDS = 10
"""The pause before another mount lists new files.

A CephFS client keeps exclusive capabilities for five seconds after it has closed a file. Until then, each `stat` on
another client revokes one and waits for a write to the MDS's journal, so the step would not measure listing.
"""

type Measure = Callable[[Step], None]


def _areas(scale: float) -> used_volume.Areas:
    small = math.ceil(_SMALL_AREA * scale / CHUNK_SIZE) * CHUNK_SIZE
    return used_volume.Areas(large=small * (used_volume.VOLUME_SIZE // _SMALL_AREA), small=small)


def _volume_steps(system: systems.System, settings: Settings) -> Iterator[Step]:
    volume = system.create_volume(_areas(settings.scale))
    # Some systems cache data when it is written, and others only when it is read.
    volume.run(_FIO_JOBS["read_1m_qd4"], _WARM_UP_SECONDS, once=True)
    for key, description in _VOLUME_JOBS.items():
        job = _FIO_JOBS[key]
        if job.writes and volume.target == "file" and "--fsync=1" not in job.arguments:
            # Curve and Ceph acknowledge only durable writes. A file needs O_SYNC for that.
            job = replace(job, arguments=(*job.arguments, "--sync=1"))
        durations: list[float] = [_ROUND_SECONDS] * settings.rounds
        if key == _SUSTAINED_JOB and type(system) is not systems.Local:
            durations = [ConsensusConfig().checkpoint_interval]
        for seconds in durations:
            yield Step(f"{description} ({job.unit})", 0, partial(volume.run, job, seconds * settings.scale))
    if isinstance(system, systems.Curve):
        yield from _upstream_steps(system, volume, settings)


def _upstream_steps(curve: systems.Curve, volume: used_volume.UsedVolume, settings: Settings) -> Iterator[Step]:
    """Yield one round of upstream's jobs, on the large volume or on ten small ones."""
    seconds = _UPSTREAM_SECONDS * settings.scale
    devices = ":".join(curve.cluster.attach("fuse", 1, f"/small{number}") for number in range(10))
    size = 10 * volume.areas.small // 2
    block_jobs.fill("fuse", devices, size=size, report=volume.report)
    on_ten = partial(block_jobs.run, target="fuse", place=devices, size=size, report=volume.report)
    on_ten(_FIO_JOBS["read_1m_qd4"], runtime=_WARM_UP_SECONDS, once=True)
    volume.run(_FIO_JOBS["read_1m_qd4"], _WARM_UP_SECONDS, once=True)
    for workload in upstream.WORKLOADS:
        if workload.volumes == 1:
            yield Step(workload.title, 0, partial(volume.run, workload.job, seconds))
        else:
            depth = f"--iodepth={workload.volumes * upstream.DEPTH}"
            yield Step(workload.title, 0, partial(on_ten, workload.job, runtime=seconds, extra=(depth,)))


def _measure_databases(system: systems.System, settings: Settings, workspace: Path, measure: Measure) -> None:
    def probe(target: str, place: str) -> None:
        report = workspace / "fio.json"
        block_jobs.fill(target, place, size=systems.PROBE_SIZE, report=report)
        run = partial(block_jobs.run, _FIO_JOBS["write_4k_qd1"], target, place, size=systems.PROBE_SIZE, report=report)
        title = CEPH_DIRECT if target == "rbd" else CEPH_LOOP
        for _ in range(settings.rounds):
            measure(Step(title, 0, partial(run, runtime=settings.scale)))

    if isinstance(system, systems.Ceph):
        place = system.create_database_directory(probe)
    else:
        place = system.create_database_directory()
    seconds = math.ceil(_ROUND_SECONDS * settings.scale)
    for step in database_jobs.steps(workspace / TEMPLATES, place, seconds=seconds, rounds=settings.rounds):
        measure(step)


def _file_steps(first: Path, second: Path, settings: Settings) -> Iterator[Step]:
    for job in _FILE_JOBS * settings.rounds:
        for step in two_mount_jobs.steps_in_new_directory(job, first, second, _FILE_SCALE * settings.scale):
            if step.title == two_mount_jobs.COLD_LISTING:
                time.sleep(_IDLE_WRITER_SECONDS)
            yield step


def measure_part(part: Part, name: str, settings: Settings, directory: Path, file: Path) -> None:
    """Run a part on the system `name` in the new `directory`, and write the rates to `file` after every step."""
    say = progress(f"{part}/{name}: ")
    meter = Meter(directory)
    rates: Rates = {}

    def measure(step: Step) -> None:
        rate = round(meter.measure(step)["rate"], 1)
        say(f"{step.title}: {rate:,.0f}")
        rates.setdefault(step.title, []).append(rate)
        output.write(file, rates)

    directory.mkdir()
    with ExitStack() as cleanup:
        system = systems.BY_NAME[name](systems.Host(directory, cleanup, settings.scale))
        if part is Part.DATABASES:
            _measure_databases(system, settings, directory.parent, measure)
        elif part is Part.VOLUMES:
            for step in _volume_steps(system, settings):
                measure(step)
        else:
            assert isinstance(system, systems.Curve | systems.Ceph | systems.Gluster)
            first, second = system.mount_twice()
            for step in _file_steps(first, second, settings):
                measure(step)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.peers.measure", description=__doc__)
    parser.add_argument("part", type=Part)
    parser.add_argument("system", choices=systems.BY_NAME)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--scale", type=float, required=True)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--output", type=Path, required=True)
    options = parser.parse_args()
    sandbox.inside()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    settings = Settings(rounds=options.rounds, scale=options.scale)
    measure_part(options.part, options.system, settings, directory=options.directory, file=options.output)


if __name__ == "__main__":
    main()
