"""Tests for converting a CurveCluster spec into settings, notes and problems."""

import json
from typing import Any

import pytest

from curve_kube.objects.custom import LAST_APPLIED, CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator.components.etcd import DEFAULT_IMAGE as DEFAULT_ETCD_IMAGE
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_operator.model.settings import ClusterSettings
from curve_storage.errors import InvalidArgument


def read(spec: dict[str, Any], annotations: dict[str, str] | None = None) -> ClusterSettings:
    metadata = {"name": "demo", "namespace": "curve", "uid": "u", "generation": 7, "annotations": annotations}
    return parse_cluster(from_manifest(CurveCluster, {"metadata": metadata, "spec": spec}), default_image="curve:test")


def test_minimal_spec_gets_default_settings() -> None:
    settings = read({"storage": {"nodeSelector": {}, "directories": [{"path": "/d0"}]}})
    assert settings.problems == settings.notes == ()
    assert settings.tls_mode == "Encrypt"
    assert settings.etcd.image == DEFAULT_ETCD_IMAGE
    assert settings.data_dir == "/var/lib/curve"
    assert settings.mds_addresses[1] == "demo-mds-1.demo-mds.curve.svc:6700"
    assert settings.etcd_endpoints(["demo-etcd-c"])[0] == "https://demo-etcd-c-0.demo-etcd.curve.svc:2379"


def test_cluster_without_storage_has_only_metaservers() -> None:
    settings = read({"nodes": ["a", "b", "c"], "metaserver": {}})
    assert settings.problems == () and not settings.storage.enabled
    assert settings.metaserver and (settings.metaserver.nodes, settings.metaserver.replicas) == (("a", "b", "c"), 3)


def test_fields_that_the_api_server_dropped_are_problems() -> None:
    stored = {"storage": {"nodeSelector": {}, "devices": [{"name": "vdb"}]}}
    applied = {"data_dir": "/a", "storage": {"nodeSelector": {"a": "b"}, "devices": [{"name": "vdb", "mount": "/x"}]}}
    annotations = {LAST_APPLIED: json.dumps({"spec": applied})}
    fields = [problem.split('"')[1] for problem in read(stored, annotations).problems]
    assert fields == ["spec.data_dir", "spec.storage.devices.0.mount"]
    metadata = {"name": "shared", "namespace": "curve", "annotations": annotations}
    assert (
        'unknown field "spec.storage"'
        in parse_filesystem(from_manifest(CurveFilesystem, {"metadata": metadata, "spec": {}})).problems[1]
    )


def test_dropped_field_does_not_stop_a_deployed_resource() -> None:
    annotations = {LAST_APPLIED: json.dumps({"spec": {"logDir": "/a"}})}
    metadata = {"name": "demo", "namespace": "curve", "uid": "u", "annotations": annotations}
    deployed = {"metadata": metadata, "status": {"clusterId": "c"}}
    cluster = parse_cluster(
        from_manifest(CurveCluster, {**deployed, "spec": {"nodes": ["a"], "metaserver": {}}}),
        default_image="curve:test",
    )
    for settings in (cluster, parse_filesystem(from_manifest(CurveFilesystem, deployed))):
        assert settings.problems == () and 'unknown field "spec.logDir"' in settings.notes[0]


@pytest.mark.parametrize("applied", ["{", "[]", '{"spec": 1}', '{"spec": {"newer": 1}}'])
def test_unreadable_annotation_or_stored_field_of_a_newer_crd_is_no_problem(applied: str) -> None:
    assert read({"nodes": ["a"], "metaserver": {}, "newer": 1}, {LAST_APPLIED: applied}).problems == ()


def test_listed_nodes_have_their_own_disks() -> None:
    settings = read(
        {
            "storage": {
                "directories": [{"path": "/common"}],
                "nodes": [
                    {"name": "a", "zone": "z1", "devices": [{"name": "vdb"}]},
                    {"name": "b", "directories": [{"path": "/own", "size": "1Gi"}]},
                    {"name": "c"},
                ],
            }
        }
    )
    assert [(request.node, request.zone, request.disks[0].path) for request in settings.storage.requests] == [
        ("a", "z1", "/dev/vdb"),
        ("b", "", "/own"),
        ("c", "", "/common"),
    ]


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ({"nodes": ["a"], "storage": {}}, "no storage nodes"),
        ({"storage": {"nodes": []}}, "no storage nodes"),
        ({"metaserver": {}}, "no nodes for metaservers"),
        ({"etcd": {"config": {"--initial_cluster_state": "new"}}}, "must not set initial-cluster-state"),
        ({"storage": {"nodeSelector": {}}}, "no disks"),
        ({"mds": {"port": 7, "httpPort": 7}}, "give two ports"),
        ({"etcd": {"peerPort": 7, "clientPort": 7}}, "give two ports"),
        ({"storage": {"port": 8201}}, "give two ports"),
        ({"etcd": {"tlsSecretName": "x"}}, "etcd.endpoints"),
        ({"storage": {"directories": [{"path": "/etc"}]}}, "is a system directory"),
        ({"storage": {"directories": [{"path": "/"}]}}, "is a system directory"),
        ({"storage": {"directories": [{"path": "/a"}, {"path": "/a/"}]}}, "listed twice"),
        ({"storage": {"directories": [{"path": "/a"}, {"path": "/a/b"}]}}, "is inside"),
        ({"storage": {"directories": [{"path": "/a"}, {"path": "/a-b"}, {"path": "/a/c"}]}}, "is inside"),
        ({"storage": {"devices": [{"name": "/data/x"}]}}, "not under /dev"),
        ({"storage": {"devices": [{"name": "vdb"}, {"name": "/dev/vdb"}]}}, "listed twice"),
        ({"storage": {"pools": [{"name": "default", "replicas": 2, "zones": 3}]}}, "exceeds replicas"),
        ({"storage": {"nodes": [{"name": "a"}, {"name": "a"}]}}, "lists a twice"),
        ({"mds": {"config": {"a b": "1"}}}, "is not a valid key"),
        ({"mds": {"config": {"tls": "null"}}}, "manages authentication"),
        ({"mds": {"config": {"require_role": "false"}}}, "manages authentication"),
        ({"storage": {"config": {"keyring": "null"}}}, "manages authentication"),
        ({"storage": {"config": {"tls.ca": "/other"}}}, "manages authentication"),
        ({"mds": {"config": {"a": "{"}}}, "not valid YAML"),
        ({"mds": {"config": {"a": "2026-02-30"}}}, "not valid YAML"),
        ({"mds": {"config": {"heartbeat": "x", "heartbeat.offline_after": "9"}}}, "both as a value and as a section"),
        ({"mds": {"config": {"heartbeat.offline_after": "9", "heartbeat": "x"}}}, "both as a value and as a section"),
        ({"storage": {"directories": [{}, {}]}}, "listed twice"),
    ],
)
def test_spec_problems_include_a_remedy(spec: dict[str, Any], words: str) -> None:
    found = [problem for problem in read(spec).problems if words in problem]
    assert found, read(spec).problems
    assert any(word in found[0] for word in (":", "use", "give", "set", "list"))


def test_config_sections_merge_in_any_order() -> None:
    entries = {"heartbeat": "{interval: 1}", "heartbeat.offline_after": "9"}
    for config in (entries, dict(reversed(entries.items()))):
        assert read({"mds": {"config": config}}).mds.pods.config == {"heartbeat": {"interval": 1, "offline_after": 9}}


def test_malformed_spec_error_names_the_field() -> None:
    with pytest.raises(InvalidArgument) as caught:
        read({"etcd": {"count": 2}})
    assert "etcd.count" in caught.value.what and caught.value.todo


@pytest.mark.parametrize(
    ("spec", "annotations", "confirmed", "wipe"),
    [
        ({}, None, False, False),
        ({"cleanupConfirm": "Confirm"}, None, True, True),
        ({}, {"operator.curve.io/confirm-deletion": "demo"}, True, False),
        ({}, {"operator.curve.io/confirm-deletion": "other"}, False, False),
    ],
)
def test_deletion_is_confirmed_by_spec_or_annotation_but_only_spec_enables_wipe(
    spec: Any, annotations: Any, confirmed: bool, wipe: bool
) -> None:
    settings = read(spec, annotations)
    assert (settings.confirm_deletion, settings.wipe_data) == (confirmed, wipe)


def test_pull_secrets_are_accepted_as_objects_or_plain_names(make_world: Any) -> None:
    spec = {"imagePullSecrets": [{"name": "one"}, "two"]}
    assert parse_cluster(from_manifest(CurveCluster, make_world(spec).resource), default_image="i").pull_secrets == (
        "one",
        "two",
    )
    with pytest.raises(InvalidArgument, match=r"imagePullSecrets.*write \{name: NAME\}"):
        parse_cluster(
            from_manifest(CurveCluster, make_world({"imagePullSecrets": [{"nam": "one"}]}).resource), default_image="i"
        )
