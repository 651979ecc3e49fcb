"""Build Kubernetes' external storage tests and their images, run them on the test cluster, and read their report."""

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed, run, stream
from testkit.testcluster.host.state import image_cache_lock
from testkit.testcluster.images import catalog, dockerfile, gobuild, oci
from testkit.testcluster.progress import Progress

DEFINITIONS = Path(__file__).resolve().parent
SUITE, LAUNCHER, AGNHOST = gobuild.STORAGE_TESTS
PARALLEL_SPECS = 4
TIMEOUT_SECONDS = 3000
EXCLUDED = {
    r"\[Disruptive\]": "They stop the kubelet through SSH, which the nodes do not have.",
    "with any volume data source": "It needs the images of a volume populator, and does not test the driver.",
    "should support volume limits": "It attaches as many volumes as a node allows, which overloads a small machine.",
}
"""Patterns for the names of the specs that never run, with the reasons."""
_ENTRYPOINTS = {
    "agnhost": ("/agnhost",),
    "pause": ("/agnhost", "pause"),
    # The tests need only a shell and common tools from these images.
    "busybox": (),
    "glibc-dns-testing": (),
    "nginx": (),
}
_REGISTRIES = {"KUBE_TEST_REPO_LIST": str(DEFINITIONS / "registries.yaml")}


@dataclass(frozen=True)
class Results:
    """The outcome of a run. Specs that were skipped do not appear in it.

    Attributes:
        passed: The names of the specs that passed.
        failures: The name and the message of each spec that failed, and any reason why the run ended early.
    """

    passed: list[str]
    failures: list[str]


def read_report(text: str) -> Results:
    """Parse Ginkgo's JSON report of one suite."""
    (report,) = json.loads(text)
    results = Results([], list(report.get("SpecialSuiteFailureReasons") or []))
    for spec in report["SpecReports"] or []:
        name = " ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]])
        if spec["State"] not in ("passed", "skipped"):
            results.failures.append(f"{name}: {spec['State']}: {spec.get('Failure', {}).get('Message', '')}")
        elif spec["State"] == "passed" and spec["LeafNodeType"] == "It":
            results.passed.append(name)
    return results


def prepare(box: KubeCluster) -> None:
    """Compile the tests, and give the nodes the images that the tests ask for.

    Each image is the workload image with Kubernetes' test program `agnhost` added.
    """
    gobuild.GoBuilder(box.paths, Progress()).ensure(gobuild.STORAGE_TESTS)
    listed = run(box.command(SUITE.name, "--list-images"), env=_REGISTRIES).split()
    targets = [target for target in dockerfile.TARGETS if target.reference == catalog.WORKLOAD]
    with image_cache_lock(box.paths), tempfile.TemporaryDirectory() as directory:
        (workload,) = dockerfile.archives(box.paths, Progress(), targets)
        archive = Path(directory) / "image.tar"
        shell = Path(directory) / "sh"
        # The scripts of the tests use `let`, which BusyBox has and Debian's /bin/sh lacks.
        shell.write_text('#!/bin/bash\nexec -a sh /bin/bash "$@"\n')
        layer = oci.layer({"agnhost": box.paths.bin / AGNHOST.name, "usr/bin/sh": shell})
        for reference in listed:
            name = reference.rpartition("/")[2].partition(":")[0]
            if name in _ENTRYPOINTS:
                oci.extend_archive(workload.path, archive, reference, layer, _ENTRYPOINTS[name])
                box.load_image(archive)


def run_specs(box: KubeCluster, driver: str, selection: list[str], directory: Path) -> Results:
    """Run specs against the driver that `DRIVER.yaml` defines, and print their output.

    Args:
        selection: Ginkgo's `--focus` and `--skip` options.
        directory: An empty directory for the report.
    """
    report = directory / "report.json"
    command = box.command(
        LAUNCHER.name,
        f"--procs={PARALLEL_SPECS}",
        f"--timeout={TIMEOUT_SECONDS}s",
        f"--output-dir={directory}",
        f"--json-report={report.name}",
        "--no-color",
        "--silence-skips",
        "-v",
        *selection,
        *(f"--skip={pattern}" for pattern in EXCLUDED),
        box.paths.bin / SUITE.name,
        "--",
        f"--storage.testdriver={DEFINITIONS / driver}.yaml",
        f"--repo-root={DEFINITIONS}",
        f"--kubectl-path={box.paths.bin / 'kubectl'}",
    )
    try:
        stream(command, lambda line: print(line, end="", flush=True), env=box.environment() | _REGISTRIES)
    except CommandFailed:
        # The report explains a failure better than the end of the output does.
        if not report.exists() or not read_report(report.read_text()).failures:
            raise
    return read_report(report.read_text())
