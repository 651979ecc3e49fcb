"""Tests that every daemon raises its limit of open files, however it is started."""

import resource
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from curve_storage.playground.layout import DAEMON_MODULES

SCRIPTS = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]["scripts"]
REPORT = """
import atexit, resource, runpy, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
atexit.register(lambda: print(resource.getrlimit(resource.RLIMIT_NOFILE)[0]))
module = sys.argv.pop(1)
runpy.run_module(module, run_name="__main__", alter_sys=True)
"""


def test_every_daemon_script_is_a_launcher() -> None:
    for name, target in SCRIPTS.items():
        if name.startswith("curve-"):
            module, _, function = target.partition(":")
            assert getattr(__import__(module, fromlist=[function]), function).__qualname__ == "launcher.<locals>.launch"


@pytest.mark.parametrize(
    "module",
    [
        "curve_storage.volumehost.keeper",
        *(
            pytest.param(module, marks=pytest.mark.slow)
            for module in (*DAEMON_MODULES.values(), "curve_storage.cli.main", "curve_csi", "curve_operator")
        ),
    ],
)
def test_module_raises_the_limit(module: str) -> None:
    done = subprocess.run([sys.executable, "-c", REPORT, module, "--help"], capture_output=True, text=True, check=True)
    assert int(done.stdout.split()[-1]) == min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 1 << 20)
