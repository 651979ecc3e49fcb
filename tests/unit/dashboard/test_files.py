"""The templates and static files that are installed with the dashboard."""

import hashlib
import tomllib

from testkit.docs.documents import ROOT

PACKAGE = ROOT / "storage_daemon" / "curve_storage" / "dashboard"


def test_every_file_is_package_data() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    packaged = {path for pattern in settings["curve_storage.dashboard"] for path in PACKAGE.glob(pattern)}
    files = {path for path in PACKAGE.rglob("*") if path.is_file() and "__pycache__" not in path.parts}
    assert {path.suffix for path in files - packaged} == {".py"}


def test_vendored_files_have_the_recorded_checksums() -> None:
    notice = PACKAGE / "static" / "vendor" / "NOTICE"
    for path in set(notice.parent.iterdir()) - {notice}:
        assert f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}" in notice.read_text()
