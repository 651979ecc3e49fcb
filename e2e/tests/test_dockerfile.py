"""Build every stage of the Dockerfile as `docker build` does, without the wheel from the host, and use the images."""

import re
import shlex

import pytest

from curve_csi.block import mkfs
from testkit.testcluster import packages
from testkit.testcluster.host.state import image_cache_lock
from testkit.testcluster.images import dockerfile
from testkit.testcluster.paths import REPOSITORY, ClusterPaths
from testkit.testcluster.progress import Progress

# What Linux 5.14 can mount for writing. If a newer mkfs enables another feature, turn it off in `curve_csi.block.mkfs`.
EXT4_FEATURES = {
    "64bit", "dir_index", "dir_nlink", "ext_attr", "extent", "extra_isize", "filetype", "flex_bg", "has_journal",
    "huge_file", "large_file", "metadata_csum", "metadata_csum_seed", "resize_inode", "sparse_super",
}  # fmt: skip
XFS_READ_ONLY_FEATURES = 0xF
"""The bits of finobt, rmapbt, reflink and inobtcount."""
XFS_INCOMPATIBLE_FEATURES = 0xF
"""The bits of ftype, sparse inodes, the metadata UUID and bigtime."""

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(2400)]


def run_in(stage: str, script: str) -> str:
    places = ClusterPaths.default()
    progress = Progress()
    packages.ensure(progress, packages.FOR_CLUSTER)
    with image_cache_lock(places):
        return dockerfile.run_in_stage(places, progress, stage, script)


# The stage `curve` is built from all stages that are not listed here.
SCRIPTS = {
    "curve": (
        "curve --help > /dev/null; python -c 'import curve_storage.wire.frame as m; print(m.__file__)'",
        r"/wire/frame\.cpython-314-.*\.so",
    ),
    "workload": ("fio --version", r"fio-3"),
    "postgres": ("patroni --version; postgres --version", r"\(PostgreSQL\) 17\."),
    "mariadb": ("prometheus-mysqld-exporter --version; mariadbd --version", r"Ver 11\.8\."),
}


def test_every_stage_is_checked_or_used_by_another() -> None:
    text = (REPOSITORY / "Dockerfile").read_text()
    stages = set(re.findall(r"^FROM \S+ AS (\w+)", text, re.MULTILINE))
    assert stages - set(re.findall(r"(?:^FROM |--from=)(\w+)", text, re.MULTILINE)) == set(SCRIPTS)


@pytest.mark.parametrize("stage", SCRIPTS)
def test_stage_builds_and_its_programs_start(stage: str) -> None:
    script, expected = SCRIPTS[stage]
    assert re.search(expected, run_in(stage, script))


def format_and_run(kind: str, script: str) -> str:
    return run_in("runtime", f"truncate -s 1G /volume; {shlex.join(mkfs.command(kind, []))} /volume; {script} /volume")


def test_new_ext4_can_be_mounted_on_linux_5_14() -> None:
    (features,) = re.findall(r"Filesystem features:(.*)", format_and_run("ext4", "dumpe2fs -h"))
    assert set(features.split()) <= EXT4_FEATURES


def test_new_xfs_can_be_mounted_on_linux_5_14() -> None:
    fields = dict(re.findall(r"^(features_\w+) = (\w+)", format_and_run("xfs", "xfs_db -c sb -c print"), re.MULTILINE))
    assert int(fields["features_ro_compat"], 0) & ~XFS_READ_ONLY_FEATURES == 0
    assert int(fields["features_incompat"], 0) & ~XFS_INCOMPATIBLE_FEATURES == 0
