"""Tests for the chart's values schema and for the objects that each of its parts renders."""

import json
import re
from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest
import yaml

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from testkit.installation.helm_values import merged
from tests.support import chart_objects
from tests.support.chart_objects import CHART, CHARTS, PARTS, objects, only

NO_SNAPSHOT_CONTROLLER = "csi.snapshots.controller.install=never"
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
SCHEMA = json.loads((CHART / "values.schema.json").read_text())


def manifests(part: str, *settings: str, given: Any = None, flags: tuple[str, ...] = ()) -> str:
    """Render one part of the chart to text. `settings` are for `--set`, and `given` is like a values file."""
    options = (only(part), *flags, *(f"--set={each}" for each in settings))
    return chart_objects.manifests("curve", "curve", given, "--no-hooks", *options)


def render(part: str, *settings: str, given: Any = None, flags: tuple[str, ...] = ()) -> list[dict[str, Any]]:
    return objects(manifests(part, *settings, given=given, flags=flags))


def pods(documents: list[dict[str, Any]]) -> list[tuple[str, dict[str, Any]]]:
    return [
        (document["metadata"]["name"], document["spec"]["template"]["spec"])
        for document in documents
        if document["kind"] in ("Deployment", "DaemonSet", "StatefulSet")
    ]


def test_default_values_match_chart_schema() -> None:
    jsonschema.validate(VALUES, SCHEMA)


@pytest.mark.parametrize(
    "wrong",
    [
        {"spec": {}},
        {"image": {"repo": "x"}},
        {"deletionProtection": {"enabled": None}},
        {"operator": {"enabled": None}},
        {"cluster": {"filesystem": {"enabled": None}}},
        {"operator": {"replica": 1}},
        {"operator": {"replicas": 0}},
        {"operator": {"image": {"tag": "1"}}},
        {"cluster": {"spec": {"storge": {}}}},
        {"cluster": {"spec": {"hostDataDir": "/a"}}},
        {"cluster": {"spec": {"storage": {"nodes": ["n0"]}}}},
        {"cluster": {"spec": {"storage": {"pools": [{"name": "default", "replicas": "three"}]}}}},
        {"cluster": {"storageClasses": [{"name": "x", "reclaimPolicy": "Keep"}]}},
        {"csi": {"kubeletDir": "relative"}},
        {"csi": {"kubeletDir": "/var/lib/kubelet}, hostPID: true"}},
        {"csi": {"keeper": {"updateStrategy": {"type": "RollingUpdate"}}}},
        {"csi": {"csiDriver": {"fsGroupPolicy": "Always"}}},
    ],
    ids=str,
)
def test_chart_schema_rejects_misspelled_or_invalid_values(wrong: dict[str, Any]) -> None:
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.Draft7Validator(SCHEMA).validate(merged(VALUES, wrong))


@pytest.mark.parametrize("part", ["operator", "csi"])
def test_every_container_has_requests_and_a_pull_policy(part: str) -> None:
    for name, container in containers(render(part)):
        assert container["resources"]["requests"] and container["imagePullPolicy"] == "IfNotPresent", name


def test_operator_is_restricted_and_has_required_rbac() -> None:
    documents = render("operator", "operator.watchNamespaces={*}")
    ((_, spec),) = pods(documents)
    assert spec["securityContext"]["runAsNonRoot"]
    assert spec["containers"][0]["securityContext"]["readOnlyRootFilesystem"]
    rules = [rule for item in documents if item["kind"] in ("ClusterRole", "Role") for rule in item["rules"]]

    def allowed(group: str, resource: str, verb: str) -> bool:
        return any(
            group in rule["apiGroups"] and resource in rule["resources"] and verb in rule["verbs"] for rule in rules
        )

    from curve_operator.api import kinds as resources
    from curve_operator.controllers.cluster.observe import KINDS
    from curve_operator.controllers.filesystem.observe import KINDS as STORE_KINDS
    from curve_operator.runtime.owned_watches import OWNED

    for kind in (*KINDS, *STORE_KINDS):
        group = kind.resource.api_version.rpartition("/")[0]
        for verb in ("list", "create", "patch", "delete"):
            assert allowed(group, kind.resource.plural, verb), (kind, verb)
    for kind in OWNED:
        group = kind.resource.api_version.rpartition("/")[0]
        for verb in ("list", "watch"):
            assert allowed(group, kind.resource.plural, verb), (kind, verb)
    for verb in ("get", "create", "update"):
        assert allowed("coordination.k8s.io", "leases", verb)
    (own,) = [
        item for item in documents if item["kind"] == "ClusterRole" and item["metadata"]["name"].endswith("operator")
    ]
    rules = own["rules"]
    for each in (resources.CLUSTER, resources.FILESYSTEM):
        assert all(allowed("operator.curve.io", each.plural, verb) for verb in ("get", "list", "watch", "patch"))
        assert allowed("operator.curve.io", f"{each.plural}/status", "patch")
    assert allowed("operator.curve.io", "curvefilesystems", "delete")
    for resource in ("nodes", "persistentvolumes", "persistentvolumeclaims", "pods"):
        assert allowed("", resource, "list")
    for resource in ("persistentvolumeclaims", "pods"):
        assert allowed("", resource, "delete")


@pytest.mark.parametrize("version", ["1.30.5-gke.1", "1.36.0"])
def test_policy_against_static_pods_cannot_be_turned_off(version: str) -> None:
    flags = (f"--kube-version={version}",)
    found = [item for item in render("operator", flags=flags) if "AdmissionPolicy" in item["kind"]]
    assert [item["apiVersion"] for item in found] == ["admissionregistration.k8s.io/v1"] * 8
    without = render("operator", "deletionProtection.enabled=false", flags=flags)
    remaining = [item["metadata"]["name"] for item in without if "AdmissionPolicy" in item["kind"]]
    assert remaining == ["curve-static-pods.curve.curve"] * 2


@pytest.mark.parametrize(
    ("given", "served"),
    [
        ({}, ["curve"]),
        ({"watchNamespaces": ["a", "curve", "a"]}, ["curve", "a"]),
        ({"watchNamespaces": ["a", "*"]}, []),
    ],
)
def test_operator_rbac_covers_watched_namespaces(given: Any, served: list[str]) -> None:
    from curve_operator.main import _parser

    documents = render("operator", given={"operator": given})
    ((_, spec),) = pods(documents)
    assert _parser().parse_args(spec["containers"][0]["args"]).namespace == served
    roles = [item for item in documents if item["kind"].endswith("Role") and "'secrets'" in str(item["rules"])]
    assert {item["metadata"].get("namespace") for item in roles} == (set(served) or {None})
    if served:
        (own,) = [item for item in documents if item["kind"] == "ClusterRole" and "'nodes'" in str(item["rules"])]
        assert {name: rule["verbs"] for rule in own["rules"] for name in rule["resources"]} == {
            **{name: ["get", "list", "watch"] for name in ("nodes", "persistentvolumes")},
            "curveclusters": ["list"],
            **{f"certificatesigningrequests/{part}": ["patch"] for part in ("approval", "status")},
            "certificatesigningrequests": ["get", "watch"],
            "signers": ["approve", "sign"],
            **{name: ["list"] for name in ("curvereplications", "namespaces", "persistentvolumeclaims")},
            "curvesnapshotschedules": ["list", "create", "patch", "delete"],
            "curvesnapshotschedules/status": ["patch"],
            "volumesnapshotclasses": ["get", "list"],
            "volumesnapshotcontents": ["get", "list", "patch", "delete"],
            "volumesnapshots": ["list", "create", "patch", "delete"],
        }, "all that it may do outside of them"


@pytest.mark.parametrize("part", ["operator", "cluster"])
def test_priority_class_quota_is_enabled_automatically_only_on_gke(part: str) -> None:
    def quotas(flag: str, *settings: str) -> bool:
        return "kind: ResourceQuota" in manifests(part, "cluster.allowBootDisks=true", *settings, flags=(flag,))

    assert quotas("--kube-version=1.33.5-gke.1") and quotas("--api-versions=networking.gke.io/v1")
    assert not quotas("--kube-version=1.33.5") and not quotas("--kube-version=1.33.5-gke.1", "priorityClassQuota=never")


def test_node_daemonsets_have_expected_settings() -> None:
    documents = render("csi")
    sets = {item["metadata"]["name"]: item for item in documents if item["kind"] == "DaemonSet"}
    assert set(sets) == {"curve-csi-node", "curve-volumehost", "curve-keeper"}
    assert sets["curve-keeper"]["spec"]["updateStrategy"] == {"type": "OnDelete"}
    specs = {name: item["spec"]["template"]["spec"] for name, item in sets.items()}
    assert specs["curve-volumehost"]["hostPID"]
    assert not any(spec.get("hostNetwork") for spec in specs.values())
    mounts = {
        name: {mount["mountPath"]: mount.get("mountPropagation") for mount in spec["containers"][0]["volumeMounts"]}
        for name, spec in specs.items()
    }
    assert mounts["curve-csi-node"]["/var/lib/kubelet"] == "Bidirectional"
    assert mounts["curve-volumehost"]["/var/lib/curve"] == "Bidirectional"
    assert "/var/lib/curve/volumehost" in mounts["curve-keeper"]
    assert not specs["curve-keeper"]["containers"][0]["securityContext"].get("privileged")
    assert all(spec["tolerations"] == [{"operator": "Exists"}] for spec in specs.values())
    for name in ("curve-volumehost",):
        assert "limits" not in specs[name]["containers"][0]["resources"], "the kernel writes dirty pages through it"


def test_controller_is_unprivileged_and_shares_one_user_for_the_socket() -> None:
    spec = dict(pods(render("csi")))["curve-csi-controller"]
    assert spec["securityContext"]["runAsUser"] == 10001
    sockets = {each["name"]: each["volumeMounts"][0]["name"] for each in spec["containers"]}
    assert sockets == {
        **dict.fromkeys(("driver", "provisioner", "attacher", "snapshotter", "resizer"), "socket"),
        **dict.fromkeys(("fs-provisioner", "fs-snapshotter", "fs-resizer"), "fs-socket"),
    }
    assert set(sockets.values()) <= {each["name"] for each in spec["volumes"]}
    ports = {port["name"]: port["containerPort"] for each in spec["containers"] for port in each.get("ports", ())}
    assert ports == {"http": 9808}
    for container in spec["containers"]:
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        assert "runAsUser" not in container["securityContext"]


@pytest.mark.parametrize(
    ("off", "names"),
    [("fs", {"curve-snapshot", "curve-backup", "curve-group"}), ("block", {"curve-fs-snapshot", "curve-fs-backup"})],
)
def test_snapshot_classes_do_not_refer_to_a_disabled_driver(off: str, names: set[str]) -> None:
    documents = render("csi", f"csi.drivers.{off}=false")
    classes = [each["metadata"] for each in documents if each["kind"].endswith("SnapshotClass")]
    assert {each["name"] for each in classes} == names
    assert not [each for each in classes if "operator.curve.io/companion-class" in each["annotations"]]


def test_csidriver_object_has_expected_settings() -> None:
    driver, shared = [item for item in render("csi") if item["kind"] == "CSIDriver"]
    assert driver["metadata"]["name"] == "block.csi.curve.io"
    assert driver["spec"]["attachRequired"] is True
    assert driver["spec"]["fsGroupPolicy"] == "File"
    assert (shared["metadata"]["name"], shared["spec"]["attachRequired"]) == ("fs.csi.curve.io", False)


@pytest.mark.parametrize(("off", "on", "sidecars"), [("fs", "block", 4), ("block", "fs", 3)])
def test_each_csi_driver_can_be_disabled(off: str, on: str, sidecars: int) -> None:
    from curve_csi.options import parse

    documents = render("csi", f"csi.drivers.{off}=false", "csi.driverName=block.second.example", NO_SNAPSHOT_CONTROLLER)
    name = f"{on}.second.example"
    assert [item["metadata"]["name"] for item in documents if item["kind"] == "CSIDriver"] == [name]
    found = [one for _, one in containers(documents)]
    plugins = [parse([*one["command"][1:], *one["args"]]) for one in found if "curve-csi" in one.get("command", [])]
    assert {(one.role, one.kind, one.driver) for one in plugins} == {("controller", on, name), ("node", on, name)}
    assert sum("command" not in one for one in found) == sidecars
    volumes = dict(pods(documents))["curve-csi-node"]["volumes"]
    assert f"/var/lib/kubelet/plugins/{name}" in [one.get("hostPath", {}).get("path") for one in volumes]


def test_cli_in_volume_host_pod_finds_socket_in_custom_data_dir() -> None:
    (host,) = dict(pods(render("csi", "csi.dataDir=/srv/other")))["curve-volumehost"]["containers"]
    assert {"name": "CURVE_VOLUMEHOST", "value": "/srv/other/volumehost/host.sock"} in host["env"]


@pytest.mark.parametrize(
    ("driver", "directory"),
    [("block.csi.curve.io", "/var/lib/curve"), ("block.team-a.curve.io", "/var/lib/curve-block.team-a.curve.io")],
)
def test_each_driver_name_has_its_own_directory_on_the_nodes(driver: str, directory: str) -> None:
    text = manifests("csi", f"csi.driverName={driver}")
    assert set(re.findall(r"/var/lib/curve[\w.-]*", text)) == {directory}


def test_second_cluster_example_shares_no_cluster_scoped_name_with_defaults() -> None:
    example = yaml.safe_load((CHARTS.parent / "examples" / "second-cluster" / "curve.yaml").read_text())
    first, second = chart_objects.rendered("curve", "curve"), chart_objects.rendered("curve", "team-a", example)

    def names(documents: list[dict[str, Any]], kind: str) -> set[str]:
        return {each["metadata"]["name"] for each in documents if each["kind"] == kind}

    for kind in ("StorageClass", "CSIDriver", "VolumeSnapshotClass", "VolumeGroupSnapshotClass"):
        assert names(second, kind) and names(first, kind).isdisjoint(names(second, kind))
    assert "curve-operator" not in names(second, "Deployment") and not names(second, "Job")
    assert {each["provisioner"] for each in second if each["kind"] == "StorageClass"} == names(second, "CSIDriver")


def test_rendered_volume_host_config_is_valid() -> None:
    from curve_storage.startup.config import parse
    from curve_storage.volumehost.config import VolumeHostConfig

    def made(**given: Any) -> tuple[VolumeHostConfig, Any]:
        documents = render("csi", given={"csi": {"volumehost": given}})
        own = {item["kind"]: item for item in documents if item["metadata"]["name"] == "curve-volumehost"}
        text = own["ConfigMap"]["data"]["volumehost.yaml"]
        return parse(VolumeHostConfig, yaml.safe_load(text), where="chart"), own["DaemonSet"]

    read, pods_before = made(config={"watchdog": 7})
    assert read.watchdog == 7 and read.write_behind
    assert str(read.client) == "/etc/curve/client.yaml"
    read, pods_after = made(config={"watchdog": 7}, fileCache={"size": 0}, writeBehind=False)
    assert (read.file_cache.size, read.write_behind) == (0, False)
    assert pods_after != pods_before, "the volume hosts would go on with the old one"


@pytest.mark.parametrize(
    ("setting", "kinds", "after"),
    [
        ("csi.nodeLoss.enabled=true", {"block", "fs"}, 20),
        ("csi.nodeLoss.enabled=false", {"block", "fs"}, 0),
        ("csi.drivers.block=false", {"fs"}, 20),
    ],
)
def test_exactly_one_controller_runs_node_recovery(setting: str, kinds: set[str], after: int) -> None:
    from curve_csi.options import parse

    documents = render("csi", setting)
    found = {name: one["args"] for name, one in containers(documents) if "controller" in one.get("command", ())}
    options = parse(["controller", *found.pop("curve-csi-controller/driver")])
    assert (set(options.recover), options.node_loss_after) == (kinds, after)
    assert not any(parse(["controller", *arguments]).recover for arguments in found.values())
    rules = [rule for document in documents for rule in document.get("rules", [])]
    assert any("nodes" in rule["resources"] and "patch" in rule["verbs"] for rule in rules) == bool(after)


@pytest.mark.parametrize("role", ["controller", "node"])
def test_rendered_driver_arguments_are_valid(role: str) -> None:
    from curve_csi.options import parse

    spec = dict(pods(render("csi")))[f"curve-csi-{role}"]
    (container,) = [each for each in spec["containers"] if "command" in each]
    drivers = parse([role, *container["args"]]).for_each_driver()
    assert [(each.kind, each.driver) for each in drivers] == [
        (kind, f"{kind}.csi.curve.io") for kind in ("block", "fs")
    ]
    volumes = {each["name"]: each for each in spec["volumes"]}
    mounted = {f"unix://{each['mountPath']}/csi.sock": volumes[each["name"]] for each in container["volumeMounts"]}
    directories = [mounted[each.endpoint] for each in drivers]
    if role == "node":
        expected = [f"/var/lib/kubelet/plugins/{each.driver}" for each in drivers]
        assert [each["hostPath"]["path"] for each in directories] == expected
    else:
        assert [each["name"] for each in directories] == ["socket", "fs-socket"]


def test_cluster_chart_renders_default_storage_class_and_valid_cluster() -> None:
    documents = render("cluster", "cluster.storageClasses[0].default=true", "cluster.storageClasses[0].name=fast")
    classes = [item for item in documents if item.get("provisioner") == "block.csi.curve.io"]
    assert classes[0]["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true"
    assert classes[0]["allowVolumeExpansion"] is True
    (cluster,) = [item for item in documents if item["kind"] == "CurveCluster"]
    from curve_operator.controllers.cluster.parse_spec import parse_cluster

    cluster["metadata"]["uid"] = "u"
    assert parse_cluster(from_manifest(CurveCluster, cluster), default_image="i").problems == ()


def test_shared_filesystem_is_rendered_by_default_and_can_be_disabled() -> None:
    def parts(*settings: str) -> dict[str, Any]:
        return {item.get("provisioner", item["kind"]): item for item in render("cluster", *settings)}

    found = parts("cluster.name=mine")
    assert found["CurveCluster"]["spec"]["metaserver"] == {}
    assert (found["CurveFilesystem"]["metadata"]["name"], found["CurveFilesystem"]["spec"]) == (
        "shared",
        {"clusterName": "mine"},
    )
    files = found["fs.csi.curve.io"]
    assert (files["metadata"]["name"], files["parameters"]) == ("curve-fs", {"filesystem": "shared"})
    assert files["allowVolumeExpansion"] is True
    found = parts(
        "cluster.storageClasses[0].name=fast",
        "cluster.spec.metaserver.count=5",
        "cluster.filesystem.spec.objectServer.size=1Ti",
    )
    assert found["CurveFilesystem"]["spec"]["objectServer"] == {"size": "1Ti"}
    assert found["CurveCluster"]["spec"]["metaserver"] == {"count": 5}
    assert found["fs.csi.curve.io"]["metadata"]["name"] == "fast-fs"
    assert "fs.csi.curve.io" not in parts("cluster.filesystem.storageClass.enabled=false")
    found = parts("cluster.filesystem.enabled=false")
    assert set(found) == {"CurveCluster", "NetworkPolicy", "block.csi.curve.io"}
    assert "metaserver" not in found["CurveCluster"]["spec"]


@pytest.mark.parametrize("part", PARTS)
def test_network_policy_and_pod_monitor_are_rendered_when_enabled(part: str) -> None:
    kinds = {item["kind"] for item in render(part, "networkPolicy.enabled=true", "metrics.podMonitor.enabled=true")}
    assert {"NetworkPolicy", "PodMonitor"} <= kinds


def containers(documents: list[dict[str, Any]]) -> Iterator[tuple[str, dict[str, Any]]]:
    for name, spec in pods(documents):
        for container in spec["containers"]:
            yield f"{name}/{container['name']}", container


def test_sidecar_arguments_can_reference_pod_variables() -> None:
    """Kubernetes leaves references to unknown variables unexpanded."""
    named = {"POD_NAME": "metadata.name", "NAMESPACE": "metadata.namespace"}
    sidecars = [one for _, one in containers(render("csi", NO_SNAPSHOT_CONTROLLER)) if "command" not in one]
    assert len(sidecars) == 7
    for container in sidecars:
        known = {
            entry["name"]: entry["valueFrom"]["fieldRef"]["fieldPath"]
            for entry in container["env"]
            if "valueFrom" in entry
        }
        assert known.items() >= named.items(), container["name"]


def test_local_volumes_turn_on_storage_capacity_in_driver_provisioner_and_rbac() -> None:
    documents = render("csi", "csi.localVolumes=true", NO_SNAPSHOT_CONTROLLER)
    driver, _ = [item for item in documents if item["kind"] == "CSIDriver"]
    assert driver["spec"]["storageCapacity"] is True
    provisioner = dict(containers(documents))["curve-csi-controller/provisioner"]
    assert "--enable-capacity" in provisioner["args"]
    (role,) = [item for item in documents if item["kind"] == "Role"]
    assert any("csistoragecapacities" in rule["resources"] for rule in role["rules"])


def test_users_of_a_namespace_can_use_snapshots_but_cannot_change_their_contents_or_a_cluster() -> None:
    def granted(role: str, verb: str) -> set[str]:
        label = f"rbac.authorization.k8s.io/aggregate-to-{role}"
        rules = [rule for each in documents if label in each["metadata"].get("labels", {}) for rule in each["rules"]]
        return {resource for rule in rules if verb in rule["verbs"] for resource in rule["resources"]}

    documents = render("operator")
    own = {"volumesnapshots", "volumegroupsnapshots", "curvesnapshotschedules"}
    for verb in ("create", "update", "patch", "delete"):
        assert granted("admin", verb) == granted("edit", verb) == own and not granted("view", verb)
    assert granted("view", "list") >= own
