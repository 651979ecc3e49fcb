"""Measure Curve beside Ceph and GlusterFS, and publish the results (`make bench NAME=peers`). Requires root.

Missing Debian packages are installed without starting their daemons. Each system runs alone, with three replicas on the
same disk, in a sandbox (`testkit.sandbox`). If one fails, the others still run, and `--resume` repeats only what is
missing. The results replace `bench/results.json`, and the documentation's tables and charts are generated from them.
"""

import argparse
import json
import os
import platform
import shutil
import signal
import sys
import time
from pathlib import Path

from bench.harness import database_jobs, output, provenance
from bench.harness.options import at_least, create_parser
from bench.peers import ceph, gluster, publish, results
from bench.peers.installation import install
from bench.peers.measure import TEMPLATES
from bench.peers.results import Part, Results, Settings
from curve_storage.block.attach import device
from testkit import sandbox
from testkit.databases import mariadb
from testkit.playground.cluster import mark_of, progress, require, workspace

_TIMEOUT_SECONDS_PER_ROUND = 300
"""The time after which one part on one system counts as hung, for each round and at scale 1 or less."""


def describe_run(settings: Settings) -> Results:
    """Return the results of a run that starts now, without any measurements."""
    commit = provenance.current_commit()
    return Results(
        commit=commit,
        is_modified=provenance.has_changed_since(commit),
        is_compiled=device.__file__.endswith(".so"),
        date=time.strftime("%Y-%m-%d", time.gmtime()),
        machine=provenance.describe_machine(),
        versions={"Python": platform.python_version(), "Ceph": ceph.version(), "GlusterFS": gluster.version()},
        settings=settings,
    )


def read_for_resuming(file: Path) -> Results:
    """Return the recorded run, or exit if new measurements would not belong to it."""
    recorded = results.read(file)
    now = describe_run(recorded.settings)
    if provenance.has_changed_since(recorded.commit) != recorded.is_modified or now.is_compiled != recorded.is_compiled:
        sys.exit(f"bench: cannot resume {file}: it was measured with another build of Curve. Run without --resume")
    if (now.machine.cpu, now.machine.cores) != (recorded.machine.cpu, recorded.machine.cores):
        sys.exit(f"bench: cannot resume {file}: it was measured on another machine. Run without --resume")
    return recorded


def measure_in_sandbox(part: Part, system: str, run: Results, directory: Path) -> None:
    """Run one part on one system, and add to `run` whatever it has measured, even if it fails."""
    place = directory / f"{part}-{system}"
    file = place.with_suffix(".json")
    arguments = [
        "-m", "bench.peers.measure", part, system, f"--rounds={run.settings.rounds}", f"--scale={run.settings.scale}",
        f"--directory={place}", f"--output={file}",
    ]  # fmt: skip
    timeout = _TIMEOUT_SECONDS_PER_ROUND * max(3, run.settings.rounds) * max(1, run.settings.scale)
    run.seconds.pop(f"{part}/{system}", None)
    started = time.monotonic()
    try:
        sandbox.run_inside(arguments, mark=mark_of(directory), timeout=timeout)
        run.seconds[f"{part}/{system}"] = round(time.monotonic() - started)
    except RuntimeError as error:
        print(f"bench: {part}/{system}: {error}", file=sys.stderr)
    run.rates.setdefault(part, {})[system] = json.loads(file.read_text()) if file.exists() else {}
    shutil.rmtree(place, ignore_errors=True)
    # The deletion must not slow down the next system.
    os.sync()


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = create_parser("bench.peers", __doc__, rounds=Settings().rounds)
    names = [f"{part}/{system}" for part, systems in results.SYSTEMS.items() for system in systems]
    parser.add_argument("--scale", type=at_least(0.05), default=1.0, help="factor for sizes and durations")
    parser.add_argument("--only", type=output.subset_of(names), help=f"some of {', '.join(names)}")
    parser.add_argument(
        "--resume", action="store_true", help="add to the recorded run what it lacks, or what --only names"
    )
    parser.add_argument(
        "--output", type=Path, default=results.PUBLISHED, help="another file, which leaves the documentation unchanged"
    )
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    file = options.output.resolve()
    require("fio", "unshare", "mkfs.xfs", "pgbench", *mariadb.PROGRAMS)
    install(ceph.PACKAGES | gluster.PACKAGES)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The sandboxed processes import `bench` from the working directory.
    os.chdir(provenance.ROOT)
    settings = Settings(rounds=options.rounds, scale=options.scale)
    run = read_for_resuming(file) if options.resume else describe_run(settings)
    selected = options.only or run.find_incomplete()
    say = progress()
    with workspace(options.dir, say) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        if any(name.startswith(Part.DATABASES) for name in selected):
            say("creating the databases")
            database_jobs.create_templates(directory / TEMPLATES)
        for number, name in enumerate(selected, 1):
            say(f"starting {name} ({number} of {len(selected)})")
            part, system = name.split("/")
            measure_in_sandbox(Part(part), system, run, directory)
            results.write(file, run)
    print(*publish.render_sections(run).values(), sep="\n\n")
    if file == results.PUBLISHED:
        publish.main()
    say(f"written to {file}")
    if failed := [name for name in selected if name not in run.seconds]:
        sys.exit(f"bench: {', '.join(failed)} failed, see above. To repeat only these, add --resume")


if __name__ == "__main__":
    main()
