"""Tests for support bundles, terminal output and portability."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from curve_storage.cli.main import app
from curve_storage.diagnosis.bundle import read_bundle, write_bundle
from curve_storage.diagnosis.model import Reason, Status
from curve_storage.errors import InvalidArgument
from tests.unit.diagnosis.states import cluster


@pytest.fixture
def bundle(tmp_path: Path) -> Path:
    status = Status(reasons=[Reason(code="disk_full", message="[/bold]\x1b[2J", disk=1)])
    with (tmp_path / "bundle").open("wb") as file:
        write_bundle(file, [cluster(time, sync={5: 0.2}, status=status) for time in (0, 10)])
    return tmp_path / "bundle"


def test_doctor_analyzes_a_bundle_without_a_cluster(bundle: Path) -> None:
    result = CliRunner().invoke(app, ["doctor", "--from", str(bundle), "-o", "json"])
    assert [each["code"] for each in json.loads(result.stdout)] == ["disk_full", "disk_slow"]
    assert result.exit_code == 8


def test_messages_cannot_control_the_terminal(bundle: Path) -> None:
    assert r"[/bold]\x1b[2J" in CliRunner().invoke(app, ["explain", "shop/data", "--from", str(bundle)]).stdout


@pytest.mark.parametrize("length", [0, 20, 600])
def test_truncated_bundle_is_rejected(bundle: Path, length: int) -> None:
    bundle.write_bytes(bundle.read_bytes()[:length])
    with pytest.raises(InvalidArgument, match="cannot read the support bundle"):
        read_bundle(bundle)


def test_pure_modules_import_nothing_that_needs_linux() -> None:
    script = "import sys; from curve_storage.diagnosis import assemble, bundle, explain, impact, render"
    loaded = subprocess.check_output([sys.executable, "-c", f"{script}; print(*sys.modules)"], text=True).split()
    packages = {name.split(".")[1] for name in loaded if name.startswith("curve_storage.")}
    assert packages == {"diagnosis", "errors", "model", "telemetry", "units", "untrusted"}
    assert [name for name in loaded if ".telemetry." in name] == ["curve_storage.telemetry.claims"]
