"""Tests for the decoding of Kubernetes objects, above all of those that a tenant has made large or odd."""

import json
import subprocess
import sys

import msgspec
import pytest

from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.objects import catalog
from curve_kube.objects.core import Event
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.decoding import MalformedObject, from_json, from_manifest
from curve_kube.objects.meta import MIRROR_POD, KubeObject, LabelSelector
from curve_kube.objects.pods import Pod
from curve_storage.errors import NotFound, Unavailable
from tests.support.fake_api_server import FakeApiServer


@pytest.mark.parametrize("kind", catalog.KINDS, ids=lambda kind: kind.__name__)
def test_every_kind_is_named_as_in_kubernetes_and_needs_no_field(kind: type[KubeObject]) -> None:
    assert catalog.find_kind(kind.resource.api_version, kind.__name__) is kind
    assert from_json(kind, b"{}") == kind()


def test_annotations_that_curve_does_not_read_are_dropped() -> None:
    kept = {"csi.curve.io/awaits-data": "1", MIRROR_POD: "2"}
    dropped = {"a": "x" * 100_000, "notcurve.io/a": "3", "example.com/curve.io": "4"}
    body = json.dumps({"metadata": {"annotations": kept | dropped}, "spec": {"hostname": "y" * 100_000}}).encode()
    pod = from_json(Pod, body)
    assert pod.metadata.annotations == kept
    assert len(msgspec.json.encode(pod)) < 1000


def test_null_is_the_same_as_an_absent_field() -> None:
    body = b'{"metadata": {"name": "e", "creationTimestamp": null}, "series": null, "reason": "Why"}'
    assert from_json(Event, body) == from_manifest(Event, {"metadata": {"name": "e"}, "reason": "Why"})


def test_claims_of_a_pod_include_its_ephemeral_volumes() -> None:
    volumes = [
        {"name": "data", "persistentVolumeClaim": {"claimName": "database"}},
        {"name": "scratch", "ephemeral": {}},
        {"name": "cache", "emptyDir": {}},
    ]
    containers = [{"volumeDevices": [{"name": "scratch"}], "volumeMounts": [{"name": "cache"}]}]
    pod = from_manifest(Pod, {"metadata": {"name": "web"}, "spec": {"volumes": volumes, "initContainers": containers}})
    assert pod.claim_names == ["database", "web-scratch"]
    assert pod.used_claim_names == ["web-scratch"]


@pytest.mark.parametrize(
    ("operator", "values", "matches"),
    [
        ("In", ["a"], True),
        ("In", ["b"], False),
        ("NotIn", ["a"], False),
        ("Exists", [], True),
        ("DoesNotExist", [], False),
    ],
)
def test_label_selector_evaluates_expressions(operator: str, values: list[str], *, matches: bool) -> None:
    expression = {"key": "k", "operator": operator, "values": values}
    assert msgspec.convert({"matchExpressions": [expression]}, LabelSelector).matches({"k": "a"}) == matches


@pytest.mark.parametrize(
    "odd",
    [
        {"metadata": {"name": "odd"}, "spec": {"volumes": "none"}, "status": {"phase": "Running"}},
        {"metadata": {"name": "odd", "labels": {"a": 1}}, "status": {"phase": "Running"}},
    ],
)
async def test_odd_object_neither_ends_a_list_nor_counts_as_absent(odd: dict[str, object]) -> None:
    api = FakeApiServer()
    api.add(Pod, {"metadata": {"name": "first"}}, odd, {"metadata": {"name": "last"}})
    kube = KubeClient(api)
    pods = await kube.list_all(Pod)
    assert [(pod.name, bool(pod.decode_error)) for pod in pods] == [("first", False), ("odd", True), ("last", False)]
    assert pods[1].status.phase == "Running"
    with pytest.raises(MalformedObject, match="odd"):
        await kube.list_all(Pod, strict=True)
    with pytest.raises(MalformedObject, match="odd"):
        await kube.get(Pod, "odd")


async def test_object_that_is_nested_too_deeply_for_python_is_listed() -> None:
    deep = b'{"metadata": {"name": "deep"}, "spec": {"a": "[{\\"", "b": ' + b"[" * 200_000 + b"]" * 200_000 + b"}}"

    class Server(FakeApiServer):
        def answer(self, request: Request) -> tuple[int, bytes]:
            return 200, b'{"items": [' + deep + b', {"metadata": {"name": "plain"}}]}'

    first, second = await KubeClient(Server()).list_all(CurveSnapshotSchedule)
    assert (first.name, first.spec["a"], second.name) == ("deep", '[{"', "plain")


@pytest.mark.parametrize("body", [b"{}", b"<html>", b'{"items": ['])
async def test_response_that_is_no_list_does_not_pass_for_an_empty_one(body: bytes) -> None:
    class Server(FakeApiServer):
        def answer(self, request: Request) -> tuple[int, bytes]:
            return 200, body

    with pytest.raises(Unavailable):
        await KubeClient(Server()).list_all(Pod, missing_ok=True)


async def test_kind_without_a_crd_is_an_error_unless_the_caller_allows_it() -> None:
    kube = KubeClient(FakeApiServer())
    assert await kube.list_all(CurveSnapshotSchedule, missing_ok=True) == []
    with pytest.raises(NotFound):
        await kube.list_all(CurveSnapshotSchedule)


@pytest.mark.parametrize("name", ["", "..", "../secrets/key", "a%2Fb", "x" * 254])
async def test_impossible_name_is_not_sent(name: str) -> None:
    api = FakeApiServer()
    assert await KubeClient(api).get(Pod, name, "tenant") is None
    assert not api.requests


_CONCURRENT_DECODING = """
import sys, threading
from curve_kube.objects.decoding import from_json
from curve_kube.objects.pods import Pod

def decode():
    barrier.wait()
    from_json(Pod, b'{"metadata": {"name": "a"}, "spec": {"containers": [{"name": "b"}]}, "status": {"phase": "c"}}')

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)
for _ in range(barrier.parties):
    threading.Thread(target=decode).start()
"""


def test_threads_can_decode_a_kind_for_the_first_time_together() -> None:
    # Only a new process has never decoded a pod, and the failure is a segmentation fault.
    result = subprocess.run([sys.executable, "-c", _CONCURRENT_DECODING], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
