"""Compile the Go programs that only some parts of `make test-full` need, unless they are in the cache already.

The arguments are the names of parts, by default all. `make test-full` runs this first, so that compiling does not count
against the time limit of a part.
"""

import sys

from testkit.testcluster import tools
from testkit.testcluster.images import gobuild
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

PROGRAMS = {
    "databases": (gobuild.CLOUDNATIVE_PG,),
    "local-volumes": (gobuild.CLOUDNATIVE_PG,),
    "backups": gobuild.VELERO,
    "external-block": gobuild.STORAGE_TESTS,
    "external-block-others": gobuild.STORAGE_TESTS,
    "external-files": gobuild.STORAGE_TESTS,
}

if __name__ == "__main__":
    needed = dict.fromkeys(program for part in sys.argv[1:] or PROGRAMS for program in PROGRAMS.get(part, ()))
    gobuild.GoBuilder(ClusterPaths.default(), Progress()).ensure(list(needed))
    if "kernel" in (sys.argv[1:] or ["kernel"]):
        tools.ensure_recent_runtime(ClusterPaths.default(), Progress())
