"""Apply the markers that decide whether a test runs: `quick` by the rule in `tiers`, and `root`."""

import os

import pytest

from tests.runner import tiers


# This must run before pytest evaluates the option `-m`.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        names = {marker.name for marker in item.iter_markers()}
        if tiers.is_quick_by_default(item.path) and not names & {"medium", "slow"}:
            item.add_marker("quick")
        elif "quick" in names and not tiers.can_have_quick_tests(item.path):
            # `make test` would not collect this test, and the other tiers would deselect it.
            raise pytest.UsageError(f"{item.nodeid} has the marker `quick` from another file. Write it in its own.")
        if "root" in names and os.geteuid() != 0:
            item.add_marker(pytest.mark.skip(reason="needs root"))
