"""Test the parts of `kubectl curve` that need no cluster."""

import asyncio
import dataclasses
import json
import os
import re
import subprocess
import sys
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import typer
from aiohttp import web
from rich.console import Console

from curve_kube.objects.core import Lease, Node
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.pods import Pod
from curve_kubectl import main, options, preflight, probe, status
from curve_kubectl.client import Kubectl
from curve_kubectl.collector import Collector
from curve_kubectl.proxy import KubeletUnreachable, ProxyConnection
from curve_kubectl.redaction import Redactor
from curve_operator import inventory, names
from curve_operator.dashboard import source
from curve_operator.disk_setup.report import Report
from curve_operator.node_leases import judge_leases
from curve_storage.cli.main import app as curve
from curve_storage.crypto import keyring
from curve_storage.diagnosis import kube, samples
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import CurveError, InvalidArgument, Unavailable
from tests.support.laptop import WITHOUT_LINUX
from tests.unit.diagnosis.states import with_dead_nodes

AS_ON_MACOS = f"""{WITHOUT_LINUX}
import curve_kubectl.main
print(*sys.modules)
"""
PORTABLE = (
    "aio.backoff",
    "aio.repeat",
    "cli",
    "clock",
    "crypto.keyring",
    "diagnosis",
    "errors",
    "model",
    "proto.mds_pb2",
    "rpc.holder_messages",
    "startup.config",
    "startup.programs",
    "startup.tls_mode",
    "system.atomic_file",
    "system.headroom",
    "system.imports",
    "system.kernel",
    "system.network",
    "telemetry.claims",
    "telemetry.credentials",
    "telemetry.logs",
    "units",
    "untrusted",
)


def test_plugin_imports_nothing_that_needs_linux() -> None:
    modules = subprocess.check_output([sys.executable, "-c", AS_ON_MACOS], text=True).split()
    ours = {name.removeprefix("curve_storage.") for name in modules if name.startswith("curve_storage.")}
    packages = {"aio", "crypto", "proto", "rpc", "startup", "system", "telemetry"}
    assert {name for name in ours if not name.startswith(PORTABLE)} <= packages


@pytest.mark.parametrize(
    ("line", "forwarded"),
    [
        ("-n a --context b doctor --nodes", None),
        ("explain pvc/x -n shop --curve-namespace a --context b", None),
        ("restore x -n shop --curve-namespace a --context b", None),
        ("restore -n shop --to copy --curve-namespace a --context b", None),
        ("volume release /v --node n1 -n a --context=b", "volume release /v --node n1"),
        ("key list -n a --context b", "key list"),
        ("metadata restore - -na --context b", "metadata restore -"),
        ("status --wait 5 -n a --context b", "status --wait 5"),
        ("-n a --context b -- status -n c", "status -n c"),
    ],
)
def test_common_options_are_taken_from_anywhere(line: str, forwarded: str | None) -> None:
    invocation = options.parse(line.split())
    assert (invocation.kubectl.options, invocation.kubectl.namespace) == (["--context=b"], "a")
    assert main.find_forwarded(invocation) == (forwarded and forwarded.split())


@pytest.mark.parametrize(("line", "advice"), [("trash list -n shop", "See `kubectl"), ("restor", "mean `restore`")])
def test_unknown_command_is_refused_without_a_cluster(line: str, advice: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(sys, "argv", ["kubectl-curve", *line.split()])
    with pytest.raises(InvalidArgument, match="there is no command") as raised:
        main._dispatch()
    assert advice in raised.value.todo


def test_every_command_of_curve_is_known() -> None:
    forwarded, own = (vars(typer.main.get_command(each))["commands"].keys() for each in (curve, main.app))
    assert set(main.FORWARDED_COMMANDS) == forwarded - own
    for line in (*forwarded, *own, "", "--version", "-- newer"):
        main.check_command(options.parse(line.split()))


@pytest.mark.parametrize(("option", "is_misplaced"), [("-n", True), ("--curve-namespace", False)])
def test_namespace_without_curve_is_explained(option: str, is_misplaced: bool) -> None:
    with pytest.raises(Unavailable, match="shop has no running CSI controller") as raised:
        options.parse(["volume", "list", option, "shop"]).kubectl.choose_container([])
    assert ("not that of a PVC" in raised.value.todo) == is_misplaced


def test_keyring_is_generated_before_curve_is_installed(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "curve_kubectl.main", "key", "generate", "keys.json"]
    # Without a PATH, kubectl cannot run.
    subprocess.run(command, env=os.environ | {"PATH": ""}, cwd=tmp_path, check=True)
    assert len(keyring.load(tmp_path / "keys.json").keys) == 1


def test_common_options_hide_no_option_of_a_command() -> None:
    def flags(command: Any) -> set[str]:
        inner = [flags(each) for name, each in getattr(command, "commands", {}).items() if name != "playground"]
        return {flag for each in command.params for flag in each.opts}.union(*inner)

    for program in (curve, main.app):
        assert not flags(typer.main.get_command(program)) & {flag for each in options.OPTIONS for flag in each}


def driver_pod(name: str, component: str, *, namespace: str = "a", ready: bool = True) -> Pod:
    labels = {"app.kubernetes.io/name": "curve-csi", "app.kubernetes.io/component": component}
    manifest = {
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": {"nodeName": name, "containers": [{"ports": [{"name": "http", "containerPort": 9100}]}]},
        "status": {
            "phase": "Running",
            "podIP": "fd00::1",
            "conditions": [{"type": "Ready", "status": str(ready)}],
            "containerStatuses": [{"name": each, "state": {"running": {}}} for each in ("driver", "volumehost")],
        },
    }
    return from_manifest(Pod, manifest)


@pytest.fixture
def answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Install a kubectl whose `exec` prints the file with the pod's name in this directory, and hangs without one."""
    script = f'for each; do case $each in pod/*) cat "{tmp_path}/${{each#pod/}}" || exec sleep 600;; esac; done'
    (tmp_path / "kubectl").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return tmp_path


def test_command_avoids_a_ready_controller_whose_node_has_lost_its_power(answers: Path) -> None:
    (answers / "n1").touch()
    pods = [driver_pod(f"n{index}", "controller") for index in range(3)]
    assert Kubectl(namespace="a").choose_container(pods).pod == "n1"


def collector_of(monkeypatch: pytest.MonkeyPatch, *controllers: str, **timeouts: float) -> Collector:
    monkeypatch.setattr(Kubectl, "start_proxy", lambda _: "")
    found = Collector(Kubectl(namespace="a"), **timeouts)
    found.objects = [driver_pod(name, "controller") for name in controllers]
    return found


@pytest.mark.parametrize(
    ("home", "controllers", "is_refused"), [("b", (), True), ("a", (), False), ("b", ("n1",), False)]
)
def test_namespace_of_an_application_is_not_diagnosed_as_an_outage(
    home: str, controllers: tuple[str, ...], is_refused: bool, answers: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (answers / "n1").write_text('{"time": 1}')
    found = collector_of(monkeypatch, *controllers)
    found.objects.append(from_manifest(CurveCluster, {"metadata": {"name": "curve", "namespace": home}}))
    for step in ("_list_objects", "_read_leases", "_scrape_all"):
        monkeypatch.setattr(found, step, AsyncMock(return_value=[]))
    with pytest.raises(InvalidArgument, match="Curve is installed in b") if is_refused else nullcontext():
        found.collect()


def test_state_comes_from_the_controller_that_reaches_the_mds(answers: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (answers / "cut-off").write_text('{"time": 1}')
    (answers / "garbled").write_text("{")
    (answers / "working").write_text('{"time": 2, "status": {}}')
    assert collector_of(monkeypatch, "dead", "cut-off", "garbled", "working", grace_period=30)._ask_mds().time == 2
    assert collector_of(monkeypatch, "dead", "cut-off", grace_period=0)._ask_mds().time == 1
    assert not collector_of(monkeypatch, "dead", timeout=0.1)._ask_mds().is_mds_asked


@pytest.mark.parametrize(("answer", "is_kubelet"), [(None, True), (500, True), (403, False)])
async def test_scrape_tells_an_unreachable_kubelet_from_other_failures(
    tmp_path_factory: pytest.TempPathFactory, answer: int | None, is_kubelet: bool
) -> None:
    async def forward(request: web.BaseRequest) -> web.Response:
        if answer is None:
            await ended.wait()
        return web.Response(status=answer or 200)

    ended = asyncio.Event()
    path = str(tmp_path_factory.mktemp("proxy") / "api")
    runner = web.ServerRunner(web.Server(forward))
    await runner.setup()
    try:
        await web.UnixSite(runner, path).start()
        async with ProxyConnection(path) as connection:
            with pytest.raises(Unavailable) as raised:
                await connection.scrape("a", "pod", 9100, connect_seconds=30 if answer else 0.05)
    finally:
        ended.set()
        await runner.cleanup()
    assert isinstance(raised.value, KubeletUnreachable) == is_kubelet


@pytest.mark.parametrize("clock_error", [0, 3600, -3600])
def test_lease_is_overdue_after_15_seconds_whatever_the_observers_clock_says(clock_error: int) -> None:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    leases = [
        from_manifest(
            Lease, {"metadata": {"name": name}, "spec": {"renewTime": (now - timedelta(seconds=age)).isoformat()}}
        )
        for name, age in (("fresh", 0), ("due", 11), ("dead", 15))
    ]
    assert judge_leases(leases, now.timestamp() + clock_error) == {"fresh": True, "due": True, "dead": False}


@pytest.mark.parametrize(
    ("spec", "tolerations", "taint"),
    [
        ({"unschedulable": True}, [], kube.CORDON),
        ({"taints": [{"key": "gpu", "effect": "NoSchedule"}]}, [], "gpu:NoSchedule"),
        ({"unschedulable": True}, [{"operator": "Exists"}], ""),
    ],
)
def test_pending_daemon_is_matched_with_what_keeps_it_off_its_node(spec: Any, tolerations: Any, taint: str) -> None:
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    node = from_manifest(Node, {"metadata": {"name": "n1"}, "spec": spec, "status": status})
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    metadata = {"name": "disk-0", "namespace": "a", "labels": names.labels("curve", "chunkserver")}
    pod = from_manifest(Pod, {"metadata": metadata, "spec": {"affinity": affinity, "tolerations": tolerations}})
    for each in (pod, source._reduce(pod)):
        (record,) = inventory.convert([node, each], "a").pods
        assert (record.required_node, record.taint) == ("n1", taint)


def test_commands_prefer_a_ready_controller_and_never_use_another_node(answers: Path) -> None:
    for name in ("n0", "n2"):
        (answers / name).touch()
    kubectl = Kubectl(namespace="a")
    pods = [driver_pod("n0", "controller", ready=False), driver_pod("n1", "volumehost"), driver_pod("n2", "controller")]
    assert kubectl.choose_container(pods, grace_period=30)[0] == "n2"
    assert kubectl.choose_container(pods[:2])[0] == "n0"
    assert kubectl.choose_container(pods, "n1")[0] == "n1"
    with pytest.raises(Unavailable, match="volume host on the node n2"):
        kubectl.choose_container(pods, "n2")


def test_pod_with_curves_labels_in_another_namespace_is_not_scraped() -> None:
    pods = [driver_pod("n0", "volumehost"), driver_pod("n1", "volumehost", namespace="tenant")]
    assert [(each.node, each.address) for each in inventory.find_targets(pods, "a")] == [("n0", "[fd00::1]:9100")]


# The clock of the user's computer is wrong by an hour, which must not matter.
GOOD = preflight.NodeFacts(
    ["10.0.0.1"], 3600, 0.1, "6.12.0", "", "", "/var/lib/kubelet", True, False, 1 << 40, 1 << 40, 0.001
)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"fuse_error": "absent"}, ("fuse device", "failed")),
        ({"loop_error": "absent"}, ("loop device", "failed")),
        ({"kernel": "6.8.0"}, ("kernel", "warning")),
        ({"kubelet_directory": "", "is_shared": False}, ("kubelet directory", "warning")),
        ({"is_shared": False}, ("mount propagation", "failed")),
        ({"is_selinux_enforcing": True}, ("SELinux", "warning")),
        ({"free_bytes": 1 << 30}, ("free space", "warning")),
        # The default values would leave no space for chunks here.
        ({"free_bytes": 39 << 30, "total_bytes": 186 << 30}, ("free space", "warning")),
        ({"sync_seconds": 0.05}, ("sync latency", "warning")),
        ({"write_error": "read-only"}, ("sync latency", "failed")),
        ({"clock_offset": 3590}, ("clock skew", "warning")),
    ],
)
def test_preflight_blames_only_the_faulty_node(change: dict[str, Any], expected: tuple[str, str]) -> None:
    checks = preflight.evaluate({"a": GOOD, "b": dataclasses.replace(GOOD, **change), "c": GOOD})
    assert [(each.node, each.name, each.result) for each in checks if each.remedy] == [("b", *expected)]


def test_preflight_names_the_data_of_clusters_that_no_longer_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    kubectl = Kubectl(namespace="a")
    running = from_manifest(CurveCluster, {"status": {"clusterId": "live"}})
    monkeypatch.setattr(kubectl, "list_optional", lambda *_: [running])
    reports = {
        "a": Report({"live": ["/a"]}),
        "b": Report({"live": ["/a"], "old": ["/b", "/c"]}),
        "c": Report(errors=["cannot search /d"]),
    }
    survey = {node: dataclasses.replace(GOOD, data=report) for node, report in reports.items()}
    assert [(each.result, each.detail) for each in preflight.check_earlier_data(kubectl, survey)] == [
        ("passed", "none"),
        ("warning", "cluster old in /b, /c"),
        ("warning", "unknown: cannot search /d"),
    ]


def test_values_name_every_kubelet_directory_and_unchecked_node_is_critical() -> None:
    line = f"9 1 0:5 / /k0s/pods/u/volumes/kubernetes.io~empty-dir/{probe.MARKER_VOLUME} rw shared:7 - tmpfs tmpfs rw"
    assert probe.find_kubelet_directory(line) == ("/k0s", True)
    assert probe.find_kubelet_directory(line.replace("shared", "master")) == ("/k0s", False)
    survey: preflight.Survey = {
        "a": dataclasses.replace(GOOD, kubelet_directory="/k0s/kubelet"),
        "b": GOOD,
        "c": GOOD,
        "d": CurveError("down"),
    }
    assert preflight.suggest_values(survey, "/data") == {
        "csi": {"kubeletDir": "/var/lib/kubelet", "otherKubeletDirs": ["/k0s/kubelet"]},
        "cluster": {"spec": {"dataDir": "/data"}},
    }
    assert [(each.subject, each.severity) for each in preflight.to_findings(preflight.evaluate(survey))] == [
        ("node/d", "critical")
    ]


@pytest.mark.parametrize(
    "path",
    ["/x}\r        command: [evil]\r        x:\r        - {a: b", "/x, subPath: y", "/a/../kubelet", "/etc/nologin"],
)
def test_node_cannot_put_more_than_a_path_into_the_values(path: str) -> None:
    survey: preflight.Survey = {"a": dataclasses.replace(GOOD, kubelet_directory=path), "b": GOOD, "c": GOOD}
    values = preflight.suggest_values(survey, preflight.DATA_DIRECTORY)
    assert values == {"csi": {"kubeletDir": "/var/lib/kubelet", "otherKubeletDirs": []}}
    assert [(each.node, each.name) for each in preflight.evaluate(survey) if each.remedy] == [
        ("a", "kubelet directory")
    ]


@pytest.mark.parametrize("answer", ["", "[]", "{}", json.dumps(dataclasses.asdict(GOOD) | {"free_bytes": "many"})])
def test_invalid_answer_fails_only_its_node(answer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kubectl = Kubectl(namespace="a")
    monkeypatch.setattr(kubectl, "require", lambda *_: from_manifest(Pod, {"status": {"phase": "Running"}}))
    monkeypatch.setattr(kubectl, "execute", lambda _, command, **__: "0" if command[0] == "date" else answer)
    result = preflight._inspect(kubectl, "probe", preflight.DATA_DIRECTORY, 0)
    assert isinstance(result, CurveError) and "invalid answer" in result.what


async def test_scrape_ignores_messages_on_no_known_channel(tmp_path_factory: pytest.TempPathFactory) -> None:
    async def forward(request: web.BaseRequest) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
        await socket.prepare(request)
        await socket.receive()
        for message in (b"", b"\x07", b"\x00..HTTP/1.0 200 OK\r\n\r\nup 1"):
            await socket.send_bytes(message)
        await socket.close()
        return socket

    path = str(tmp_path_factory.mktemp("proxy") / "api")
    runner = web.ServerRunner(web.Server(forward))
    await runner.setup()
    try:
        await web.UnixSite(runner, path).start()
        async with ProxyConnection(path) as connection:
            text, _ = await connection.scrape("a", "pod", 9100)
    finally:
        await runner.cleanup()
    assert text == "up 1"


def test_status_estimates_the_rebuild_time_and_backup_age() -> None:
    def state(time: float, copied: int) -> ClusterState:
        series = samples.parse(f"curve_rebuild_remaining_bytes 900\ncurve_rebuild_bytes_total {copied}")
        scrape = samples.Scrape(target=samples.Target(name="a"), time=time, series=series)
        return ClusterState(time=time, scrapes=[scrape], kubernetes=kube.Kubernetes())

    cluster = CurveCluster(ObjectMeta(namespace="a"), status={"lastBackup": "1970-01-01T00:01:00Z"})
    summary = status.summarize([state(100, 50), state(102, 70)], [cluster], "a")
    assert (summary.rebuild_remaining_seconds, summary.backup_age_seconds) == (90, 42)


def test_status_shows_the_cause_and_only_the_bad_conditions_with_their_age() -> None:
    state = with_dead_nodes("n2")
    state.time = 100
    facts = {"Ready": "False", "PoolReady": "True", "Progressing": "False", "Stalled": "False", "DisksRefused": "True"}
    state.kubernetes.conditions = [
        kube.Condition(kind="CurveCluster", namespace="a", name="curve", type=name, status=value, since=10)
        for name, value in facts.items()
    ]
    out = Console(width=200, record=True)
    out.print(status.render(status.summarize([state], [], "a")))
    text = out.export_text()
    assert "Node n2 is down." in text.splitlines()[1]
    assert re.findall(r"CurveCluster/curve +(\w+) +\w+ +0:01:30", text) == ["Ready", "DisksRefused"]
    assert text.count("CurveCluster") == 2


@pytest.mark.parametrize(
    "text",
    [
        "-----BEGIN EC PRIVATE KEY-----\nHIDDEN\n-----END EC PRIVATE KEY-----",
        "rejected eyJhbGciOi.HIDDEN.c2ln",
        "Authorization: Bearer HIDDEN",
        "proxy http://user:HIDDEN@proxy:3128",
        "GET /?X-Amz-Credential=HIDDEN%2F2026&X-Amz-Signature=HIDDEN",
        "<AWSAccessKeyId>HIDDEN</AWSAccessKeyId>",
        '{"secret_access_key": "two HIDDEN"}',
        r'{"error": "{\"sk\":\"HIDDEN\"}"}',
        "{'password': 'HIDDEN'}",
        "AWS_SESSION_TOKEN=HIDDEN",
        "the store rejected HIDDEN-inline and HIDDEN-option",
    ],
)
def test_credentials_are_removed_from_logs(text: str) -> None:
    redactor = Redactor([{"s3": {"sk": "HIDDEN-inline"}, "args": ["--token", "HIDDEN-option"]}])
    ordinary = '\n{"event": "disk: failed", "task": "scrub"}'
    redacted = redactor.redact_text(text + ordinary)
    assert "HIDDEN" not in redacted and redacted.endswith(ordinary)


def test_no_probe_pod_goes_to_an_isolated_node_that_claims_to_be_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pod would let the node's kubelet read the current image pull Secrets."""
    ready = {"conditions": [{"type": "Ready", "status": "True"}]}
    taints = {"good": [], "isolated": [{"key": names.TAINT_COMPROMISED, "effect": "NoExecute"}]}
    nodes = [
        from_manifest(Node, {"metadata": {"name": name}, "spec": {"taints": each}, "status": ready})
        for name, each in taints.items()
    ]
    labeled = {"name": "labeled", "labels": {names.LABEL_COMPROMISED: "true"}}
    nodes.append(from_manifest(Node, {"metadata": labeled, "status": ready}))
    created: list[dict[str, Any]] = []
    kubectl = Kubectl(namespace="curve-system")
    monkeypatch.setattr(kubectl, "list", lambda *_, **__: nodes)
    monkeypatch.setattr(kubectl, "create", created.append)
    monkeypatch.setattr(kubectl, "delete", lambda *_: None)
    monkeypatch.setattr(preflight, "_inspect", lambda *_: GOOD)
    survey = preflight.survey_nodes(kubectl, {"containers": [{}]}, "", preflight.DATA_DIRECTORY, 1)
    assert [pod["spec"]["nodeName"] for pod in created] == ["good"]
    assert survey == {"good": GOOD}
