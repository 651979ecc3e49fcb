"""Tests that the lifecycle test changes every setting that restarts daemons."""

from functools import reduce

from e2e.lifecycle import settings
from tests.support.cluster_edits import EDITS, ROLLED

ELSEWHERE = {
    "image": "the event `upgrade`",
    "etcd.image": "the box has one",
}


def test_lifecycle_test_changes_every_restart_triggering_field() -> None:
    rolled = {edit.field for edit in EDITS if edit.why == ROLLED and "[" not in edit.field}
    changed = {name for name in rolled if reduce(lambda at, key: at.get(key, {}), name.split("."), settings.CLUSTER)}
    assert rolled - changed == set(ELSEWHERE)
