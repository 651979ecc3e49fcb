"""Test on a real API server who may create and change clusters and snapshots under the roles of the chart."""

import time

import pytest

from curve_operator import names
from curve_operator.api import kinds
from tests.support.chart_objects import manifests
from tests.support.control_plane import ControlPlane
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300), pytest.mark.slow]
WRITING = ("create", "update", "patch", "delete")
SCHEDULES = "curvesnapshotschedules"


def test_only_storage_administrators_change_clusters(kubernetes: ControlPlane) -> None:
    roles = manifests("curve", "team", None, "--show-only=templates/operator/rbac.yaml")
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}}
    kubernetes.apply(namespace, roles)
    # Each user is named after its role.
    for role in ("admin", "edit", "team-curve-admin"):
        done = kubernetes.kubectl(
            "create", "rolebinding", role, "-n", "team", f"--clusterrole={role}", f"--user={role}"
        )
        assert done.returncode == 0, done.stderr

    def may(user: str, verb: str, plural: str) -> bool:
        done = kubernetes.kubectl("auth", "can-i", verb, f"{plural}.{names.GROUP}", "-n", "team", f"--as={user}")
        assert done.stdout.startswith(("yes", "no")), done.stderr
        return done.stdout.startswith("yes")

    deadline = time.monotonic() + 60
    while not (
        may("admin", "list", names.PLURAL)
        and may("edit", "list", names.PLURAL)
        and may("admin", "create", SCHEDULES)
        and may("edit", "create", SCHEDULES)
    ):
        if time.monotonic() >= deadline:
            raise WaitTimeout("the roles were never aggregated")
    for each in kinds.ALL:
        answers = {may(user, verb, each.plural) for user in ("admin", "edit") for verb in WRITING}
        assert answers == {each.plural == SCHEDULES}
        assert all(may("team-curve-admin", verb, each.plural) for verb in ("list", *WRITING))
