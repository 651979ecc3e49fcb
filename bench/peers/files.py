"""Run the programs of `bench.fs` on another shared file system with three replicas, inside a sandbox."""

import argparse
import json
import sys
from pathlib import Path

from bench.harness import fs_jobs as jobs
from bench.peers import ceph, gluster
from bench.peers.installation import install
from testkit import sandbox
from testkit.playground.cluster import mark_of

PACKAGES = {"gluster": gluster.PACKAGES, "cephfs": ceph.PACKAGES | ceph.FILE_PACKAGES}
_TIMEOUT = 1800.0


def rates(system: str, commands: dict[str, list[str]], directory: Path) -> dict[str, float]:
    """Return the runs per minute of each named command on `system`. `directory` is the benchmark's workspace."""
    install(PACKAGES[system])
    report = directory / f"{system}.json"
    arguments = ["-m", "bench.peers.files", system, str(directory / system), json.dumps(commands), str(report)]
    sandbox.run_inside(arguments, mark=mark_of(directory), timeout=_TIMEOUT)
    return dict(json.loads(report.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.peers.files", description=__doc__)
    parser.add_argument("system", choices=PACKAGES)
    parser.add_argument("directory", type=Path)
    parser.add_argument("commands", type=json.loads)
    parser.add_argument("report", type=Path)
    options = parser.parse_args()
    sandbox.inside()
    options.directory.mkdir()
    peer = ceph.Ceph(options.directory) if options.system == "cephfs" else gluster.Gluster(options.directory)
    try:
        mount = peer.mounted()
        found = {name: jobs.program(command, mount) for name, command in options.commands.items()}
    except RuntimeError as error:
        sys.exit(f"{options.system}: {error}")
    finally:
        peer.down()
    options.report.write_text(json.dumps(found))


if __name__ == "__main__":
    main()
