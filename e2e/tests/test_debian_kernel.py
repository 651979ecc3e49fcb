"""Run the storage checks on Debian's own kernel, which is older than that of most development machines."""

from functools import partial

import pytest

from e2e.vm.check_storage import STEPS
from testkit.testcluster import packages
from testkit.testcluster.command import stream
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(3300)]


def test_volumes_and_shared_file_system_work_on_debian_kernel() -> None:
    packages.ensure(Progress(), packages.FOR_TESTS | packages.FOR_VIRTUAL_MACHINE)
    lines = stream(
        [REPOSITORY / "e2e/vm/run.sh", "python", "-m", "e2e.vm.check_storage"], partial(print, end="")
    ).splitlines()
    assert [line.split()[1] for line in lines if line.startswith("PASSED ")] == [step.__name__ for step in STEPS]
