"""Every waiting state has a remedy that `doctor` names and a test runs."""

import re

import yaml

from curve_storage.diagnosis import catalog
from testkit.docs.documents import ROOT

LISTED = yaml.safe_load((ROOT / "docs/waiting-states.yaml").read_text())
STATES = [state for section in LISTED["states"].values() for state in section]


def test_doctor_names_the_commands_of_each_remedy() -> None:
    for state in STATES:
        assert state["findings"], state["state"]
        advice = " ".join(catalog.remedy(code) for code in state["findings"])
        for command in re.findall(r"`((?:curve|kubectl) [^`]+)`", state["remedy"]):
            assert command in advice, state["state"]


def test_each_state_names_tests_that_exist() -> None:
    for state in STATES:
        assert state["tests"], state["state"]
        for test in state["tests"]:
            path, name = test.split("::")
            assert f"def {name}(" in (ROOT / path).read_text(), test


def test_each_health_reason_has_an_exit_or_is_no_wait() -> None:
    reasons = set(re.findall(r"^`(\w+)`\n: ", (ROOT / "docs/reference/health-reasons.md").read_text(), re.M))
    with_exit = {code for state in STATES for code in state["findings"]}
    assert len(reasons) > 20
    assert reasons - with_exit == LISTED["not_waiting"].keys()


def test_page_for_disasters_stays_short() -> None:
    text = (ROOT / "docs/troubleshooting/what-to-do-when.md").read_text()
    assert len(re.findall(r"\w[\w'-]*", re.sub(r"\]\(.+?\)", "", text))) < 450
