"""Test the options that the chart gives the CSI sidecars against the programs that `make tools` compiles."""

import subprocess

import pytest

from tests.support.control_plane import program
from tests.unit.charts.test_every_value import containers

pytestmark = pytest.mark.timeout(300)


def test_sidecars_accept_their_rendered_options() -> None:
    """Sidecars parse all options before printing their version, and fail on an unknown one."""
    commands = {(each["name"], *each["args"]) for each in containers() if "command" not in each}
    assert commands
    for name, *arguments in commands:
        # The test cluster does not build this sidecar.
        if name == "snapshot-metadata":
            continue
        binary = name if name == "snapshot-controller" else "csi-" + name.removeprefix("fs-")
        command = [program(binary), *arguments, "--version"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, f"{name}: {done.stderr[:500]}"
