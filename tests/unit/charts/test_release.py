"""Tests for the chart `curve` as a whole: its values files, images and hooks, and its use by other tools."""

import json
import re
import shutil
import subprocess
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator import helm_hooks
from curve_operator.components import etcd
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_storage.errors import FailedPrecondition
from tests.support.chart_objects import CHART, CHARTS, REGISTRY, rendered
from tests.support.control_plane import program

DIGEST = "sha256:" + "0123456789abcdef" * 4
ETCD_ON_OWN_DEFAULT_CLASS = {
    "spec": {"etcd": {"volumeClaim": {"size": "1Gi"}}},
    "storageClasses": [{"name": "curve-block", "default": True}],
}
OWN_CLAIMS = {"volumeClaimSets": [{"name": "a", "storageClassName": "curve-block-xfs", "size": "9Gi"}]}
Objects = list[dict[str, Any]]


def helm(*arguments: object) -> str:
    done = subprocess.run([program("helm"), *map(str, arguments)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def only(objects: Objects, kind: str) -> dict[str, Any]:
    (found,) = [item for item in objects if item["kind"] == kind]
    return found


def images(objects: Objects) -> set[str]:
    return set(re.findall(r'"image": "([^"]+)"', json.dumps(objects)))


@pytest.fixture(scope="module")
def default() -> Objects:
    return rendered("curve", "curve", None, "--include-crds")


def test_chart_passes_lint_and_is_self_contained() -> None:
    helm("lint", "--strict", CHART, f"--set=image.registry={REGISTRY}")
    assert "dependencies" not in yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert not [path for path in CHART.rglob("*") if path.is_symlink()], "Flux drops symbolic links"


@pytest.mark.parametrize("path", sorted(CHART.glob("values-*.yaml")), ids=lambda path: path.name)
def test_platform_values_give_resources_that_the_operator_accepts(path: Path) -> None:
    objects = rendered("curve", "curve", {"image": {}} if "kind" in path.name else None, f"--values={path}")
    cluster = only(objects, "CurveCluster")
    filesystem = only(objects, "CurveFilesystem")
    cluster["metadata"]["uid"] = filesystem["metadata"]["uid"] = "u"
    assert (
        parse_cluster(from_manifest(CurveCluster, cluster), default_image="i").problems
        == parse_filesystem(from_manifest(CurveFilesystem, filesystem)).problems
        == ()
    )
    assert len(cluster["spec"]["storage"]["directories"]) == (3 if "single" in path.name else 1)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {}}, "the image curve:.* has no registry"),
        ({"spec": {}}, "spec"),
        ({"cluster": {"spec": {"storage": {"directories": None}}}}, "storage has no disks"),
        ({"cluster": {"spec": {"storage": {"directories": None, "nodes": [{"name": "a"}]}}}}, "storage has no disks"),
        ({"cluster": {"spec": {"storage": OWN_CLAIMS}}}, "its own StorageClass curve-block-xfs"),
        ({"cluster": {"spec": {"metaserver": OWN_CLAIMS}}}, "its own StorageClass curve-block-xfs"),
        ({"cluster": ETCD_ON_OWN_DEFAULT_CLASS}, "its own StorageClass curve-block"),
    ],
)
def test_values_that_cannot_work_are_refused(values: Any, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        rendered("curve", "curve", values)


def test_upgrade_may_make_curve_the_default_class_after_etcd_has_its_claims() -> None:
    objects = rendered("curve", "curve", {"cluster": ETCD_ON_OWN_DEFAULT_CLASS}, "--is-upgrade")
    assert only(objects, "CurveCluster")["spec"]["etcd"]["volumeClaim"] == {"size": "1Gi"}


def test_mirror_and_pull_secrets_reach_every_image(default: Objects) -> None:
    assert etcd.DEFAULT_IMAGE in images(default)
    secrets = [{"name": "mirror"}]
    objects = rendered("curve", "curve", {"image": {}, "imageRegistry": "mirror.example", "imagePullSecrets": secrets})
    assert images(objects) == {f"mirror.example/{each.partition('/')[2]}" for each in images(default)}
    specs = [item["spec"].get("template", item)["spec"] for item in objects if images([item])]
    assert [spec["imagePullSecrets"] for spec in specs] == [secrets] * len(specs)


def test_installation_guide_lists_every_image(default: Objects) -> None:
    guide = (CHARTS.parent / "docs" / "how-to" / "install.md").read_text()
    guide = guide.replace("`curve:VERSION`", f"`curve:{metadata.version('curve-storage')}`")
    assert not [each for each in images(default) if f"`{each.removeprefix(REGISTRY + '/')}`" not in guide]


def test_digest_pins_the_image_of_every_pod() -> None:
    shared = {"registry": "r.example", "repository": "team/curve", "tag": "1", "digest": DIGEST}
    objects = rendered("curve", "curve", {"image": shared})
    found = {each for each in images(objects) if each.startswith("r.example")}
    assert found == {f"r.example/team/curve:1@{DIGEST}"}


def test_values_with_a_complete_reference_accept_a_digest() -> None:
    daemons, store, keeper = (f"r.example/{name}:1@{DIGEST}" for name in ("daemons", "etcd", "keeper"))
    spec = {"image": daemons, "etcd": {"image": store}}
    values = {"cluster": {"spec": spec}, "csi": {"keeper": {"image": keeper}}}
    objects = rendered("curve", "curve", values)
    cluster = only(objects, "CurveCluster")
    cluster["metadata"]["uid"] = "u"
    settings = parse_cluster(from_manifest(CurveCluster, cluster), default_image="i")
    assert (settings.image, settings.problems) == (daemons, ()) and {store, keeper} <= images(objects)


@pytest.mark.parametrize(
    ("storage", "directories"),
    [
        ({}, [{"percentage": 50}]),
        ({"devices": [{"name": "/dev/sdb"}]}, None),
        ({"devices": [{"name": "/dev/sdb"}], "directories": None}, None),
        ({"devices": [{"name": "/dev/sdb"}], "directories": [{"percentage": 50}]}, [{"percentage": 50}]),
    ],
)
def test_default_directory_is_used_only_if_no_storage_is_named(storage: Any, directories: Any) -> None:
    objects = rendered("curve", "curve", {"cluster": {"spec": {"storage": storage}}})
    assert only(objects, "CurveCluster")["spec"]["storage"].get("directories") == directories


def test_cluster_without_block_volumes_needs_no_disks() -> None:
    objects = rendered("curve", "curve", {"cluster": {"spec": {"storage": None}}})
    assert "storage" not in only(objects, "CurveCluster")["spec"]


def test_notes_state_the_space() -> None:
    assert "50% of the free space" in helm(
        "install", "curve", CHART, "--dry-run=client", "--set=imageRegistry=r.example"
    )


@pytest.mark.parametrize(("off", "kind"), [("operator", "Job"), ("cluster", "CurveCluster"), ("csi", "DaemonSet")])
def test_each_part_can_be_disabled(default: Objects, off: str, kind: str) -> None:
    objects = rendered("curve", "curve", {off: {"enabled": False}})
    assert {item["kind"] for item in default} - {item["kind"] for item in objects} >= {kind}


def test_network_policy_admits_the_operator_and_the_drivers() -> None:
    objects = rendered("curve", "curve", {"networkPolicy": {"enabled": True}})
    policy = next(item for item in objects if (item["kind"], item["metadata"]["name"]) == ("NetworkPolicy", "curve"))
    key = "app.kubernetes.io/name"
    admitted = {peer["podSelector"]["matchLabels"][key] for peer in policy["spec"]["ingress"][0]["from"]}
    workloads = [item for item in objects if item["kind"] in ("Deployment", "DaemonSet")]
    labels = {item["spec"]["template"]["metadata"]["labels"][key] for item in workloads}
    assert labels == {"curve-operator", "curve-csi"} and labels <= admitted


def test_chart_works_as_an_aliased_dependency(default: Objects, tmp_path: Path) -> None:
    parent = tmp_path / "platform"
    shutil.copytree(CHART, parent / "charts" / "curve")
    needs = [{"name": "curve", "version": "*", "alias": "storage", "condition": "storage.enabled"}]
    chart = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": needs}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    (parent / "values.yaml").write_text(
        json.dumps({"global": {"team": "a"}, "storage": {"enabled": True, "image": {"registry": REGISTRY}}})
    )
    text = helm("template", "curve", parent, "--namespace=curve", "--include-crds")
    found = [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]
    assert sorted(map(json.dumps, found)) == sorted(map(json.dumps, default))


def test_argo_cd_keeps_the_data_skips_the_hooks_and_applies_the_crds_first(default: Objects) -> None:
    waves: dict[str, int] = {}
    for item in default:
        marks = item["metadata"].get("annotations", {})
        if item["kind"] in ("CustomResourceDefinition", "CurveCluster", "CurveFilesystem"):
            assert {"Prune=false", "Delete=false"} <= set(marks["argocd.argoproj.io/sync-options"].split(","))
        assert ("helm.sh/hook" in marks) == (marks.get("argocd.argoproj.io/hook") == "Skip")
        waves[item["kind"]] = int(marks.get("argocd.argoproj.io/sync-wave", 0))
    assert waves["CustomResourceDefinition"] < waves["CurveCluster"] == waves["DaemonSet"] < waves["CurveFilesystem"]


@pytest.mark.parametrize(
    ("name", "path"),
    [("argo-cd.yaml", ("source", "helm", "valuesObject")), ("flux.yaml", ("values",))],
)
def test_values_of_gitops_examples_render(name: str, path: tuple[str, ...]) -> None:
    *_, example = yaml.safe_load_all((CHARTS.parent / "examples" / "gitops" / name).read_text())
    values = example["spec"]
    for key in path:
        values = values[key]
    objects = [(item["kind"], item["metadata"]["name"]) for item in rendered("curve", "curve", values)]
    assert ("CurveCluster", "curve") in objects


def test_kustomize_accepts_the_rendered_chart(default: Objects, tmp_path: Path) -> None:
    (tmp_path / "all.yaml").write_text("\n---\n".join(map(json.dumps, default)))
    (tmp_path / "kustomization.yaml").write_text("resources: [all.yaml]")
    assert "kind: CurveCluster" in subprocess.check_output([program("kubectl"), "kustomize", tmp_path], text=True)


def test_helm_test_checks_a_claim_of_every_class(default: Objects, tmp_path: Path) -> None:
    pod = only(default, "Pod")["spec"]
    classes = {item["metadata"]["name"] for item in default if item["kind"] == "StorageClass"}
    assert {each["ephemeral"]["volumeClaimTemplate"]["spec"]["storageClassName"] for each in pod["volumes"]} == classes
    (container,) = pod["containers"]
    for mount in container["volumeMounts"]:
        (tmp_path / Path(mount["mountPath"]).relative_to(container["workingDir"])).mkdir()
    command = [*container["command"], *container["args"]]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert {line.partition(":")[0] for line in output.splitlines()} == classes
    (tmp_path / "curve-fs" / "data").symlink_to("/dev/null")
    assert subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).returncode != 0


@pytest.mark.parametrize("status", [{"volumes": 2, "storeVolumes": 1}, {"filesystemsInUse": 1}])
def test_uninstall_hook_refuses_a_cluster_with_data_unless_confirmed(status: dict[str, int]) -> None:
    metadata = {"name": "curve", "namespace": "n"}
    cluster = {"metadata": metadata, "spec": {}, "status": {**status, "deletionBlockers": "/a"}}
    with pytest.raises(FailedPrecondition, match=r"cannot delete CurveCluster curve.*\(/a\)"):
        helm_hooks.check_unused(from_manifest(CurveCluster, cluster))
    helm_hooks.check_unused(from_manifest(CurveCluster, {**cluster, "status": {"volumes": 1, "storeVolumes": 1}}))
    helm_hooks.check_unused(from_manifest(CurveCluster, {**cluster, "spec": {"cleanupConfirm": "Confirm"}}))
    marks = {"annotations": {"operator.curve.io/confirm-deletion": "curve"}}
    helm_hooks.check_unused(from_manifest(CurveCluster, {**cluster, "metadata": {**metadata, **marks}}))


def test_rendering_without_a_cluster_omits_the_uninstall_job(default: Objects) -> None:
    """`kubectl apply` would run it at once, and Argo CD runs pre-delete hooks even if they are marked Skip."""
    assert [item["metadata"]["name"] for item in default if item["kind"] == "Job"] == ["curve-apply-crds"]


@pytest.mark.parametrize(
    ("statuses", "owner", "allowed"),
    [
        ({9: "superseded", 10: "uninstalling"}, "curve", True),
        ({9: "uninstalling", 10: "deployed"}, "curve", False),
        ({}, "curve", True),
        ({}, "other", False),
        ({}, None, False),
    ],
)
def test_uninstall_hook_acts_only_for_helm(statuses: dict[int, str], owner: str | None, allowed: bool) -> None:
    records = [{"version": str(version), "status": status} for version, status in statuses.items()]
    cluster = {"metadata": {"annotations": owner and {"meta.helm.sh/release-name": owner}}}
    assert helm_hooks.is_uninstalling("curve", records, from_manifest(CurveCluster, cluster)) == allowed


@pytest.mark.parametrize(
    "listen", [["--http-endpoint=:8080"], ["--http-endpoint", ":8080"], ["-metrics-address=:8080"]]
)
def test_sidecars_of_the_two_drivers_do_not_listen_on_the_same_port(listen: list[str]) -> None:
    sidecars = {"provisioner": {"extraArgs": [*listen, "--worker-threads=7"]}}
    deployment = only(
        rendered(
            "curve",
            "curve",
            {"operator": {"enabled": False}, "csi": {"sidecars": sidecars, "snapshots": {"enabled": False}}},
        ),
        "Deployment",
    )
    arguments = {each["name"]: " ".join(each["args"]) for each in deployment["spec"]["template"]["spec"]["containers"]}
    assert [name for name, text in arguments.items() if ":8080" in text] == ["provisioner"]
    assert arguments["fs-provisioner"].endswith("--extra-create-metadata --worker-threads=7")
