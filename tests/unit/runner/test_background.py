"""Tests for background jobs, which run at the lowest priority and end with the test run."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.runner.background import LOWEST_PRIORITY, Background

ROOT = Path(__file__).resolve().parents[3]


def priority() -> int:
    print("from the background", flush=True)
    return os.getpriority(os.PRIO_PROCESS, 0)


def test_background_job_has_lowest_priority_and_deferred_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with Background(priority, tmp_path / "log") as work:
        assert work.result() == LOWEST_PRIORITY
    assert capfd.readouterr().out == "from the background\n\n"


def test_failed_background_job_reports_its_log_path(tmp_path: Path) -> None:
    def fail() -> None:
        raise ValueError("no")

    with (
        Background(fail, tmp_path / "log") as work,
        pytest.raises(RuntimeError, match=str(tmp_path / "log")),
    ):
        work.result()
    assert "ValueError: no" in (tmp_path / "log").read_text()


def test_background_job_is_killed_when_run_ends(tmp_path: Path) -> None:
    def wait() -> None:
        (tmp_path / "pid").write_text(str(os.getpid()))
        time.sleep(600)

    with pytest.raises(KeyboardInterrupt), Background(wait, tmp_path / "log"):
        while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text():
            time.sleep(0.01)
        raise KeyboardInterrupt
    assert not Path(f"/proc/{(tmp_path / 'pid').read_text()}").exists()


DRIVER = """
import sys
from pathlib import Path
sys.path.insert(0, {tests!r})
from tests.runner import suite
suite.BUILD = Path({folder!r})
suite.STAGES = (
    suite.Stage("first", "computes", ({folder!r} + "/test_first.py",), 100, in_background=True),
    suite.Stage("second", "waits", ({folder!r} + "/test_second.py",), 100),
)
sys.argv = ["suite.py", "--all"]
suite.main()
"""


@pytest.mark.parametrize("good", [True, False])
def test_background_stage_result_affects_exit_status(tmp_path: Path, good: bool) -> None:
    """The first ends only after the second has begun."""
    (tmp_path / "test_first.py").write_text(
        "import time\nfrom pathlib import Path\n\ndef test_it():\n"
        "    while not Path(__file__).with_name('begun').exists():\n        time.sleep(0.05)\n"
        f"    assert {good}\n"
    )
    (tmp_path / "test_second.py").write_text(
        "from pathlib import Path\n\ndef test_it():\n    Path(__file__).with_name('begun').touch()\n"
    )
    driver = DRIVER.format(tests=str(ROOT), folder=str(tmp_path))
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    done = subprocess.run([sys.executable, "-c", driver], capture_output=True, text=True, timeout=100, env=environment)
    output = done.stdout + done.stderr
    assert done.returncode == (0 if good else 1), output
    first, second = (output.rindex(f"\n{name}") for name in ("first ", "second "))
    assert first < second, output
    assert f"{2 if good else 1} passed, {0 if good else 1} failed" in output
