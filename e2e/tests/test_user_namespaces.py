"""Run pods with `hostUsers: false` on block and shared PVCs, in a cluster of its own with a recent runtime."""

import platform
import re
import sys

import pytest

from testkit.testcluster.command import run
from testkit.testcluster.paths import REPOSITORY

KERNEL = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
pytestmark = [
    pytest.mark.box,
    pytest.mark.slow,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(KERNEL < (6, 12), reason="ID-mapped mounts of FUSE need Linux 6.12"),
]


def smoke(*arguments: str) -> None:
    command = [sys.executable, "-m", "e2e.smoke", *arguments]
    run(command, env={"CURVE_BOX_NAME": "curve-box-userns"}, cwd=REPOSITORY, timeout=1800)


def test_pods_with_and_without_user_namespaces_see_the_same_owners() -> None:
    smoke("down")
    try:
        smoke("up", "--recent-runtime")
        smoke("user-namespaces")
    finally:
        smoke("down")
