"""Test the commands `curve fs dump`, `import` and `fsck`."""

import json
import os
import random
from pathlib import Path

import pytest

from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(400),
    pytest.mark.slow,
]

DATA = random.Random(1).randbytes(5 * MiB)


def settle(folder: Path) -> None:
    """Call fsync on the directory, so that its pending changes reach the metaservers."""
    descriptor = os.open(folder, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def test_imported_dump_becomes_independent_file_system(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    one = mounted.one
    file = tmp_path / "curvefs.dump"
    files.curve("fs", "quota", mounted.name, "--directory", "tree", "--size", "8Mi")
    (one / "tree" / "large").write_bytes(DATA)
    os.link(one / "tree" / "large", one / "tree" / "link")
    for number in range(12):
        (one / "tree" / str(number)).touch()
        os.setxattr(one / "tree" / str(number), "user.large", DATA[:60_000])
    (one / "lost").write_bytes(bytes(100_000))
    settle(one)
    files.curve("fs", "dump", mounted.name, file)
    (one / "later").touch()
    next(path for path in mounted.objects.glob("*/*") if path.stat().st_size == 100_000).unlink()

    (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
    assert "checksum" in files.curve("fs", "import", "copy", tmp_path / "cut", status=1).stderr
    assert "--objects-of" in files.curve("fs", "import", "copy", file, status=2).stderr
    done = files.curve("fs", "import", "copy", file, "--objects-of", mounted.name, status=8)
    assert done.stdout.splitlines() == ["/lost: some of its objects are missing", "copy imported"]
    files.curve("fs", "import", "copy", file, "--objects", mounted.objects, status=5)
    for path in mounted.objects.glob("*/*"):
        path.unlink()
    with files.made("copy") as copy:
        assert sorted(os.listdir(copy.one)) == ["lost", "tree"] and os.statvfs(copy.one / "tree").f_blocks == 2048
        assert (copy.one / "tree" / "link").read_bytes() == DATA
        assert os.getxattr(copy.one / "tree" / "11", "user.large") == DATA[:60_000]
        (copy.one / "new").write_text("new")
        assert (copy.other / "new").read_text() == "new"


def test_fsck_reports_damaged_files_but_not_store_outage_as_damage(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    def found(*more: str) -> dict[str, str]:
        report = json.loads(files.curve("fs", "fsck", mounted.name, "-o", "json", *more, status=8).stdout)
        assert (report["unnamed"], report["unnamed_bytes"]) == (1, 5)
        return {each["path"]: each["what"].split(":")[0].rpartition(" ")[2] for each in report["findings"]}

    (mounted.one / "in").mkdir()
    sizes = {"missing": 100_000, "short": 200_000, "damaged": 300_000, "sound": 5 * MiB}
    for name, size in sizes.items():
        (mounted.one / "in" / name).write_bytes(DATA[:size])
    settle(mounted.one / "in")
    assert files.curve("fs", "fsck", mounted.name, "--data").stdout == "6 files, 5 objects, 0 problems\n"
    objects = {path.stat().st_size: path for path in mounted.objects.glob("*/*")}
    objects[100_000].unlink()
    objects[200_000].write_bytes(DATA[:199_999])
    objects[300_000].write_bytes(DATA[:299_999] + b"?")
    objects[MiB].with_name("9_9_0_0").write_bytes(b"stray")
    before = sorted(mounted.objects.glob("*/*"))
    assert found() == {"/in/missing": "missing", "/in/short": "short"}
    assert found("--data") == {"/in/missing": "missing", "/in/short": "short", "/in/damaged": "corrupt"}
    assert sorted(mounted.objects.glob("*/*")) == before
    # Reading this returns EIO, like a bad sector.
    objects[100_000].symlink_to("/proc/self/mem")
    report = json.loads(files.curve("fs", "fsck", mounted.name, "-o", "json", "--data", status=8).stdout)
    (what,) = (each["what"] for each in report["findings"] if each["path"] == "/in/missing")
    assert "is corrupt or unreadable" in what, what
    with pytest.raises(OSError, match="Input/output"):
        (mounted.other / "in" / "missing").read_bytes()
    objects[100_000].unlink()
    # A symlink loop makes the object inaccessible rather than damaged.
    objects[100_000].symlink_to(objects[100_000].name)
    assert not files.curve("fs", "fsck", mounted.name, status=4).stdout
