"""Compile Kubernetes' external storage tests into the cache, unless they are there already."""

from e2e.testcluster.images import gobuild
from e2e.testcluster.paths import ClusterPaths
from e2e.testcluster.progress import Progress

if __name__ == "__main__":
    gobuild.GoBuilder(ClusterPaths.default(), Progress()).ensure(gobuild.STORAGE_TESTS)
