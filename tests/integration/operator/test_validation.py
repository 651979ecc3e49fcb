"""Test which resources and edits a real API server accepts under the CRDs' validation rules."""

import json
import re
from typing import Any

import pytest

from curve_operator import names
from tests.support.cluster_edits import BASE, EDITS, FILESYSTEM_EDITS
from tests.support.control_plane import ControlPlane, resource

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("name", "spec", "words"),
    [
        ("bad", {"unknownField": 1}, 'unknown field "spec.unknownField"'),
        ("bad", {"etcd": {"count": 2}}, "supported values"),
        ("bad", {"nodes": ["a"]}, "the cluster would store nothing"),
        ("bad", {"storage": {"devices": [{"name": "vdb"}]}}, "storage selects no nodes"),
        ("bad", {"storage": {"directories": [{"path": "/d", "size": "1Gi", "percentage": 5}]}}, "not both"),
        ("bad", {"etcd": {"endpoints": ["a:1"], "volumeClaim": {}}}, "remove etcd.volumeClaim"),
        ("bad", {"metaserver": {"worker": {"config": {"http": "0.0.0.0:1"}}}}, "must not set http or mds"),
        ("bad", {"storage": {"nodeSelector": {}, "pools": [{"name": "hdd"}]}}, "lacks the default pool"),
        ("bad", {"storage": {"pools": [{"name": "default", "local": True}]}}, "cannot be local"),
        ("bad", {"storage": {"pools": [{"name": "a", "local": True, "replicas": 3}]}}, "always has one replica"),
        ("bad", {"storage": {"processesPerDisk": 2, "pools": [{"name": "default", "zones": 2}]}}, "as many zones"),
        ("a" * 31, {}, "at most 30 characters"),
    ],
)
def test_invalid_cluster_is_rejected_with_actionable_message(
    kubernetes: ControlPlane, name: str, spec: Any, words: str
) -> None:
    done = kubernetes.kubectl("apply", "--dry-run=server", "-f", "-", text=resource(name, spec))
    assert done.returncode != 0 and words in done.stderr, done.stderr


def healthy(plane: ControlPlane, specs: dict[str, Any], *, pool: bool = True) -> None:
    """Create the clusters, with a status that says whether their pools exist."""
    plane.apply(*(resource(name, spec) for name, spec in specs.items()))
    made = {"poolCreated": pool, "metaPoolCreated": pool, "pools": [{"name": "created"}] * pool}
    status = [json.loads(resource(name, spec)) | {"status": made} for name, spec in specs.items()]
    done = plane.kubectl("replace", "--subresource=status", "-f", "-", text="\n---\n".join(map(json.dumps, status)))
    assert done.returncode == 0, done.stderr


def refusals(plane: ControlPlane, specs: dict[str, Any], kind: str = "CurveCluster") -> dict[str, str]:
    """Replace the specs in a dry run, and return the API server's error for each rejected resource."""
    text = "\n---\n".join(resource(name, spec, kind) for name, spec in specs.items())
    done = plane.kubectl("replace", "--dry-run=server", "-f", "-", text=text)
    found = dict(re.findall(r'Curve\S* "(.+?)" is invalid: (.*)', done.stderr))
    accepted = re.findall(r"/(\S+) replaced", done.stdout)
    assert {*found, *accepted} == set(specs), done.stderr
    return found


@pytest.mark.parametrize("back", [False, True], ids=["there", "and-back"])
def test_edits_of_a_healthy_cluster_are_refused_or_safe(kubernetes: ControlPlane, back: bool) -> None:
    edits = {f"edit{'-back' if back else ''}-{number}": edit for number, edit in enumerate(EDITS)}
    before = {name: edit.applied() if back else edit.base for name, edit in edits.items()}
    after = {name: edit.base if back else edit.applied() for name, edit in edits.items()}
    healthy(kubernetes, before)
    found = refusals(kubernetes, after)
    expected = {name: edit.refused or (edit.revert_refused if back else "") for name, edit in edits.items()}
    wrong = [
        f"{edit.field} = {edit.value}: {found.get(name, 'accepted')}"
        for name, edit in edits.items()
        if (expected[name] not in found.get(name, "")) or bool(expected[name]) != (name in found)
    ]
    assert not wrong, "\n".join(wrong)


def test_backup_target_cannot_lose_its_keyring(kubernetes: ControlPlane) -> None:
    target = {**BASE, "backup": {"s3": {"bucket": "b"}}}
    healthy(kubernetes, {"keyring": {**target, "encryption": {"secretName": "keys"}}})
    assert "backup requires encryption.secretName" in refusals(kubernetes, {"keyring": target})["keyring"]


def with_endpoints(*endpoints: str) -> dict[str, Any]:
    return {**BASE, "etcd": {"endpoints": list(endpoints)}}


def test_pool_and_etcd_settings_can_change_before_pool_is_created(kubernetes: ControlPlane) -> None:
    smaller = {
        **BASE,
        "storage": {**BASE["storage"], "pools": [{"name": "default", "replicas": 1, "zones": 1, "copysets": 8}]},
    }
    before = {"early-pool": BASE, "early-etcd": with_endpoints("wrong:1")}
    healthy(kubernetes, before, pool=False)
    assert refusals(kubernetes, {"early-pool": smaller, "early-etcd": with_endpoints("right:1")}) == {}


def test_settings_of_an_added_pool_can_change_until_it_is_created(kubernetes: ControlPlane) -> None:
    def specs(replicas: int) -> dict[str, Any]:
        return {
            name: {"storage": {**BASE["storage"], "pools": [{"name": "default"}, {"name": name, "replicas": replicas}]}}
            for name in ("created", "awaited")
        }

    healthy(kubernetes, specs(3))
    assert list(refusals(kubernetes, specs(1))) == ["created"]


def test_pool_cannot_become_local_or_replicated(kubernetes: ControlPlane) -> None:
    def spec(**fields: Any) -> dict[str, Any]:
        return {"storage": {**BASE["storage"], "pools": [{"name": "default"}, {"name": "created", **fields}]}}

    healthy(kubernetes, {"to-local": spec(), "from-local": spec(local=True), "explicit": spec()})
    edited = {"to-local": spec(local=True), "from-local": spec(), "explicit": spec(local=False, replicas=3)}
    found = refusals(kubernetes, edited)
    assert set(found) == {"to-local", "from-local"} and all("local cannot change" in text for text in found.values())


def test_external_etcd_endpoints_may_change_only_if_one_is_kept(kubernetes: ControlPlane) -> None:
    healthy(kubernetes, {name: with_endpoints("a:1", "b:1") for name in ("moved", "other", "own")})
    found = refusals(
        kubernetes, {"moved": with_endpoints("b:1", "c:1"), "other": with_endpoints("c:1"), "own": with_endpoints()}
    )
    assert set(found) == {"other", "own"}
    assert "must keep one of the current addresses" in found["other"] and "cannot move" in found["own"]


def test_storage_cannot_be_added_or_removed(kubernetes: ControlPlane) -> None:
    files = {"nodes": ["n0"], "metaserver": {}}
    healthy(kubernetes, {"added": files, "removed": {**BASE, **files}, "edited": files})
    found = refusals(kubernetes, {"added": {**BASE, **files}, "removed": files, "edited": {**files, "nodes": ["n1"]}})
    assert set(found) == {"added", "removed"}
    assert all("storage cannot be added to or removed from" in said for said in found.values())


def test_metaservers_can_be_added_but_not_removed_once_pool_exists(kubernetes: ControlPlane) -> None:
    some = {**BASE, "metaserver": {}}
    healthy(kubernetes, {"come": BASE, "go": some})
    healthy(kubernetes, {"early": some}, pool=False)
    found = refusals(kubernetes, {"come": some, "go": BASE, "early": BASE})
    assert set(found) == {"go"} and "Keep at least `metaserver: {}`" in found["go"]


def test_file_system_edits_that_would_orphan_data_are_rejected(kubernetes: ControlPlane) -> None:
    edits = {names.slug(field): edit for field, edit in FILESYSTEM_EDITS.items()}
    kubernetes.apply(*(resource(name, edit[0], names.FILESYSTEM_KIND) for name, edit in edits.items()))
    found = refusals(kubernetes, {name: edit[1] for name, edit in edits.items()}, names.FILESYSTEM_KIND)
    assert set(found) == {name for name, edit in edits.items() if edit[2]}
    assert all(edits[name][2] in said for name, said in found.items()), found
