"""Tests for `spec.snapShotClone`: the service's objects, its configuration and its condition."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_kube.client import KubeClient
from curve_kube.objects.core import Node
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator.api.backup import BACKUP_NEEDS_KEYRING
from curve_operator.controllers.cluster import observe
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.model.actions import Delete
from curve_storage.errors import Unavailable
from curve_storage.proto.backups_pb2 import LocateReply
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.startup.config import load
from tests.support.fake_api_server import FakeApiServer

NAME = "demo-snapshotclone"
S3 = {"bucket": "b", "path": "/p/", "endpoint": "https://s3", "secretRef": {"name": "keys"}}
TARGET = {"backup": {"s3": S3}, "encryption": {"secretName": "master-keys"}}


def start(world: Any, directory: Path, **spec: Any) -> tuple[SnapshotCloneConfig, dict[str, str]]:
    """Return the configuration that a pod loads, and the Secrets that it mounts, by directory."""
    world.resource["spec"].update(spec)
    world.settle()
    pod = world.objects["StatefulSet", NAME]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    file = directory / Path(container["command"][-1]).name
    file.write_text(world.objects["ConfigMap", NAME]["data"][file.name])
    config = load(SnapshotCloneConfig, file, {each["name"]: each.get("value", "pod") for each in container["env"]})
    paths = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    assert "keyring" not in str(pod)
    return config, {paths[each["name"]]: each["secret"]["secretName"] for each in pod["volumes"] if "secret" in each}


def condition(world: Any) -> Any:
    return next(each for each in world.status().conditions if each.type == "SnapShotCloneReady")


def test_service_runs_without_any_setting(world: Any, tmp_path: Path) -> None:
    config, _ = start(world, tmp_path)
    assert (config.store, config.rest) == (None, None)
    assert (world.status().daemons.snapshotclone.ready, world.status().health) == (1, "Healthy")
    assert condition(world).status == "True"


def test_condition_is_not_true_until_the_pods_have_the_new_bucket(world: Any) -> None:
    world.settle()
    world.resource["spec"] |= TARGET
    world.step()
    assert (condition(world).status, world.status().health) == ("Unknown", "Healthy")
    world.settle()
    assert condition(world).status == "True"


def test_one_ready_pod_of_two_makes_the_condition_true_only_with_the_new_bucket(world: Any, tmp_path: Path) -> None:
    def report(**status: Any) -> tuple[str, str]:
        world.objects["StatefulSet", NAME]["status"].update(readyReplicas=1, **status)
        world.step()
        assert "1/2" in condition(world).message
        return condition(world).status, world.status().health

    start(world, tmp_path, snapShotClone={"count": 2})
    assert report() == ("True", "Degraded")
    world.resource["spec"] |= TARGET
    assert report()[0] == "Unknown", "the StatefulSet has the previous template"
    generation = world.objects["StatefulSet", NAME]["metadata"]["generation"]
    assert report(observedGeneration=generation, updateRevision="new", updatedReplicas=1)[0] == "Unknown"
    world.settle()
    assert condition(world).status == "True"
    assert report() == ("True", "Degraded")


def test_settings_reach_the_pods(world: Any, tmp_path: Path) -> None:
    section = {"count": 2, "bytesPerSecond": "1Mi", "restUsersSecret": "users"}
    config, secrets = start(
        world, tmp_path, snapShotClone=section, **TARGET | {"backup": {"s3": S3, "metadata": {"keep": 7}}}
    )
    assert (config.metadata.interval, config.metadata.keep) == (3600, 7)
    assert (config.store.location, config.bytes_per_second) == ("s3://b/p", 1 << 20)
    directories = (config.store.credentials, config.rest.users, config.etcd.tls.key.parent)
    assert [secrets[str(each)] for each in directories] == ["keys", "users", "demo-etcd-client-tls"]
    assert (world.status().daemons.snapshotclone.ready, world.status().health) == (2, "Healthy")


def test_keyring_is_mounted_only_into_the_service_and_the_mds(world: Any, tmp_path: Path) -> None:
    config, secrets = start(world, tmp_path, **TARGET)
    assert (secrets[str(config.encryption_keys.parent)], config.encryption_keys.name) == ("master-keys", "keys.json")
    world.settle()
    mds = "StatefulSet", world.settings.mds_service
    assert {key for key, each in world.objects.items() if "master-keys" in str(each)} == {("StatefulSet", NAME), mds}
    volumes = {each["name"]: each for each in world.objects[mds]["spec"]["template"]["spec"]["volumes"]}
    assert volumes["keys"]["secret"]["optional"], "plain volumes must not depend on the Secret"
    assert str(config.encryption_keys) in world.objects["ConfigMap", mds[1]]["data"]["mds.yaml"]


def test_backup_target_without_a_keyring_is_refused(world: Any, tmp_path: Path) -> None:
    config, _ = start(world, tmp_path, **TARGET)
    with pytest.raises(ValueError, match="`store` requires `encryption_keys`"):
        SnapshotCloneConfig.model_validate(config.model_dump() | {"encryption_keys": None})
    del world.resource["spec"]["encryption"]
    parsed = parse_cluster(from_manifest(CurveCluster, world.resource), default_image="i")
    assert list(parsed.problems) == [BACKUP_NEEDS_KEYRING]


def test_unready_service_degrades_the_cluster_but_leaves_it_ready(world: Any, tmp_path: Path) -> None:
    start(world, tmp_path, **TARGET)
    world.objects["StatefulSet", NAME]["status"]["readyReplicas"] = 0
    world.step()
    status = world.status()
    assert (status.phase, status.health, condition(world).status) == ("Ready", "Degraded", "False")
    assert "Secret keys" in condition(world).message


def test_evicted_pod_of_a_failed_node_is_removed_so_that_it_is_replaced(world: Any) -> None:
    def deleted(members: frozenset[str] | None = frozenset()) -> list[tuple[str, bool]]:
        plan, _ = make_plan(world.settings, replace(world.observed(), service_members=members), world.now)
        return [(each.name, each.force) for each in plan.actions if isinstance(each, Delete)]

    world.settle()
    template = world.objects["StatefulSet", NAME]["spec"]["template"]
    node = world.nodes[0]
    assert template["spec"]["tolerations"][0]["tolerationSeconds"] == 30
    metadata = {**template["metadata"], "name": "evicted", "deletionTimestamp": world.now.isoformat()}
    world.pods.append({"metadata": metadata, "spec": {"nodeName": node.name}})
    assert deleted() == []
    world.nodes[0] = replace(node, ready=False)
    assert deleted() == [("evicted", True)]
    assert deleted(frozenset({"evicted"})) == deleted(None) == [], "it may still be the active instance"


async def test_mds_is_asked_whether_a_stranded_pod_is_in_the_election(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.settle()
    template = world.objects["StatefulSet", NAME]["spec"]["template"]
    (address,) = (each["value"] for each in template["spec"]["containers"][0]["env"] if "ADVERTISE" in each["name"])
    metadata = {**template["metadata"], "name": f"{NAME}-0", "deletionTimestamp": "2027-01-01T00:00:00Z"}
    server = FakeApiServer()
    for kind in observe.KINDS:
        server.add(kind)
    server.add(Pod, {"metadata": {**metadata, "namespace": "curve"}, "spec": {"nodeName": "n"}})
    server.add(Node, {"metadata": {"name": "n"}})
    kube = KubeClient(server)
    resource = from_manifest(CurveCluster, world.resource)
    monkeypatch.setattr(observe, "_observe_mds", AsyncMock(return_value=world.observed().mds_view))
    monkeypatch.setattr(observe.etcd, "fetch_status", AsyncMock())
    monkeypatch.setattr(observe, "with_dependents", AsyncMock(side_effect=lambda *arguments: arguments[-1]))
    mds = AsyncMock()
    elected = LocateReply(addresses=[address.replace("$(CURVE_NAME)", f"{NAME}-0")])
    mds.cluster.return_value.mds.backup_locator.Locate.side_effect = [elected, LocateReply(), Unavailable("down")]
    found = [(await observe.observe(kube, mds, world.settings, resource)).service_members for _ in range(3)]
    assert found == [{f"{NAME}-0"}, set(), None]


def test_cluster_without_volumes_runs_the_service_under_the_given_account(make_world: Any, tmp_path: Path) -> None:
    world = make_world({"nodes": ["n0", "n1", "n2"], "metaserver": {}})
    config, _ = start(world, tmp_path, snapShotClone={"serviceAccountName": "backups"}, **TARGET)
    assert config.store.location == "s3://b/p"
    assert world.objects["StatefulSet", NAME]["spec"]["template"]["spec"]["serviceAccountName"] == "backups"
