"""Run the demo and read the format samples in an emulated arm64 machine, with both page sizes of Debian's kernels."""

from functools import partial

import pytest

from e2e.vm.check_arm64 import STEPS
from testkit.testcluster import packages
from testkit.testcluster.command import stream
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(3300)]


@pytest.mark.parametrize("page_kib", [4, 16])
def test_demo_passes_and_samples_load_on_arm64(page_kib: int) -> None:
    packages.ensure(Progress(), packages.FOR_ARM64_MACHINE)
    output = stream(
        [REPOSITORY / "e2e/vm/run.sh", "--arm64", f"{page_kib}k", "python", "-m", "e2e.vm.check_arm64"],
        partial(print, end=""),
    )
    assert f"on aarch64 with pages of {page_kib} KiB" in output
    # The demo passes even if it has to skip these. It wraps its lines at the width of the guest's console.
    unwrapped = " ".join(output.split())
    assert "attached it as /dev/loop" in unwrapped and "verified both files" in unwrapped
    passed = [line.split()[1] for line in output.splitlines() if line.startswith("PASSED ")]
    assert passed == [step.__name__ for step in STEPS]
