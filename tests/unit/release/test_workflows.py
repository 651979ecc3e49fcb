"""The GitHub workflows are valid, call only make targets, and have no more permissions than they need."""

import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from testkit.testcluster.paths import REPOSITORY
from tests.support.control_plane import program

FILES = sorted((REPOSITORY / ".github" / "workflows").iterdir())
WORKFLOWS = {file.name: yaml.safe_load(file.read_text()) for file in FILES}
JOBS = {f"{file}:{name}": job for file, workflow in WORKFLOWS.items() for name, job in workflow["jobs"].items()}
STEPS = [step for job in JOBS.values() for step in job.get("steps", [])]


def actionlint(*files: Path) -> subprocess.CompletedProcess[str]:
    # The result must not depend on which other linters are installed.
    command = [program("actionlint"), "-shellcheck=", "-pyflakes=", *files]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)


def test_workflows_pass_actionlint() -> None:
    done = actionlint(*FILES)
    assert done.returncode == 0, done.stdout + done.stderr


def test_actionlint_rejects_a_misspelled_output(tmp_path: Path) -> None:
    broken = tmp_path / "nightly.yml"
    broken.write_text((FILES[0].with_name("nightly.yml")).read_text().replace("needs.parts.outputs.", "needs.parts."))
    assert 'property "parts" is not defined' in actionlint(broken).stdout


@pytest.mark.parametrize("script", sorted({step["run"] for step in STEPS if "run" in step}))
def test_step_calls_only_existing_make_targets(script: str) -> None:
    assert re.fullmatch(r'make( [a-z-]+| [A-Z_]+="\$[A-Z_]+")+', script)
    makefile = (REPOSITORY / "Makefile").read_text()
    for word in shlex.split(script)[1:]:
        name, is_variable, _ = word.partition("=")
        assert re.search(rf"\$\({name}\)" if is_variable else rf"^{name}:", makefile, re.M), f"no {name} in Makefile"


def test_only_publishing_jobs_can_write() -> None:
    assert all(workflow["permissions"] == {"contents": "read"} for workflow in WORKFLOWS.values())
    assert {name: job["permissions"] for name, job in JOBS.items() if "permissions" in job} == {
        "release.yml:image-and-chart": {"contents": "read", "packages": "write", "id-token": "write"},
        "release.yml:wheel": {"contents": "write", "id-token": "write"},
        "release.yml:pages": {"pages": "write", "id-token": "write"},
    }


def test_jobs_that_can_sign_use_only_actions_that_are_pinned_by_commit() -> None:
    signing = [job for job in JOBS.values() if "id-token" in job.get("permissions", {})]
    actions = {step["uses"] for job in signing for step in job["steps"] if "uses" in step}
    assert actions
    assert not [each for each in actions if not re.fullmatch(r"[\w/-]+@[0-9a-f]{40}", each)]


def test_nothing_is_published_before_all_tests_have_passed() -> None:
    jobs: dict[str, Any] = WORKFLOWS["release.yml"]["jobs"]

    def predecessors(name: str) -> set[str]:
        needs = jobs[name].get("needs", [])
        direct = {needs} if isinstance(needs, str) else set(needs)
        return direct.union(*map(predecessors, direct))

    for name in (name for name, job in jobs.items() if "permissions" in job):
        called = {Path(jobs[each]["uses"]).name for each in predecessors(name) if "uses" in jobs[each]}
        assert called == {"ci.yml", "nightly.yml"}, name


def test_nightly_tests_run_in_the_same_container_as_ci() -> None:
    assert JOBS["nightly.yml:test"]["container"] == JOBS["ci.yml:test"]["container"]
