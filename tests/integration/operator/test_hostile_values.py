"""Run every command of `kubectl curve` on a cluster in which tenants, kubelets and the bucket supply hostile text.

strace records the processes, connections and files of the plugin and of kubectl, and the API server's audit log records
their requests. No pod runs, so a script in front of the real kubectl supplies the output of `kubectl exec`.
"""

import json
import re
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest
import typer
import yaml

from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kubectl import main
from curve_kubectl.client import Kubectl
from curve_kubectl.migrate.manifests import summarize_claim
from curve_kubectl.migrate.state import Migration, Request
from curve_operator import names
from curve_operator.api import crd, kinds
from curve_storage.diagnosis.model import ClusterState, Disk, Reason, Status, Volume
from curve_storage.errors import NotFound
from curve_storage.telemetry.claims import MANIFEST_LABEL, NAMESPACE_UID_LABEL, PERSISTENT_VOLUME_LABEL, SPEC_LABEL
from tests.integration.operator.test_kubectl_plugin import DRIVER, READY, STORAGE, SYSTEM, claim, item, run
from tests.support.chart_objects import rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.hostile_objects import FieldPath, create_filled
from tests.unit.operator.test_restore_claims import backup

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600)]

MARK = "evil"
"""Every hostile value contains this word, and nothing else does."""
OPTION = f"--server=https://127.0.0.1:1/{MARK}"
PATH = f"../../../../../../api/v1/namespaces/{SYSTEM}/secrets/{MARK}"
TEXT = f"{MARK},a=b '\"; $(touch {MARK}) \x1b]0;title\x07\x1b[2J\x9b2J\u202e[/bold][link=x]{{{{7*7}}}}\r\nFORGED {MARK}"
VALUES = {"option": OPTION, "path": PATH, "text": TEXT}
"""The hostile values, by the name of the objects that are filled with each."""

COMMANDS = {
    "status": [""],
    "preflight": ["--timeout=30"],
    "doctor": ["--nodes"],
    "explain": [*(f"pod/{name} -n shop" for name in VALUES), "pvc/text -n shop"],
    "top": [""],
    "impact": ["node/text"],
    "protection": ["--all-namespaces"],
    "bench": ["-n shop --class=curve --timeout=30"],
    "support-bundle": ["bundle.tar.gz"],
    "dashboard": [""],
    "restore": ["-n lost --timeout=0", "-n shop --timeout=0", "-n shop --list"],
    "rescue": ["text --yes --timeout=0"],
    "migrate": [f"pvc/{name} -n shop --to-class=curve --timeout=0" for name in ("text", "interrupted")],
    "replication status": [""],
    "replication drill": ["dr --to=drill --timeout=30"],
    "replication promote": ["dr --timeout=30"],
    "replication demote": ["dr --timeout=30"],
    "key generate": ["keys.json"],
    "key rotate": ["rotated.json"],
    "key merge": ["merged.json --add=keys.json"],
    "key prune": ["pruned.json"],
}
"""The arguments with which each command of the plugin is run."""
OTHER_LINES = ["volume list", "--on-node=text volume list", "doctor --from=bundle.tar.gz"]
WITH_DATA = ["doctor --from=bundle.tar.gz", "replication status"]
"""Command lines that also run with JSON and YAML output."""
SHOWING_TEXT = ("status", "preflight", "doctor", "explain pvc/text", "bench", "restore", "replication", "volume")
"""Commands that must print hostile text, which shows that it has reached them."""

RUN_ALL = """
import contextlib, json, os, signal, sys
from curve_kubectl import replication
from curve_kubectl.main import main
replication.POLL_SECONDS = 0.3
# Each command gets its own process, but the modules are imported only once.
for index, words in enumerate(json.load(sys.stdin)):
    if (pid := os.fork()) == 0:
        os.setpgid(0, 0)
        for descriptor in (1, 2):
            os.dup2(os.open(f"../output/{index}.{descriptor}", os.O_WRONLY | os.O_CREAT), descriptor)
        sys.argv[1:] = words
        sys.exit(main())
    _, status = os.wait()
    # strace would wait forever for a process that the command has left behind.
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    assert os.WIFEXITED(status), (words, os.waitstatus_to_exitcode(status))
"""
KUBECTL = """#!/bin/sh
case " $* " in *" exec "*) ;; *) exec {real} "$@" ;; esac
{real} "$@" </dev/null >/dev/null 2>&1
case "$*" in
  *"curve state") exec /bin/cat {answers}/state ;;
  *"backup list"*) exec /bin/cat {answers}/backups ;;
  *"volume list --deleted"*) exec /bin/cat {answers}/trash ;;
  *"rescue --dry-run"*) exec /bin/cat {answers}/rescue ;;
  *"volume list --recursive"*) echo [] ;;
  *"volume recover"*) echo null ;;
  *"curve status --output"*) exec /bin/cat {answers}/status ;;
  *"metadata status"*) exec /bin/cat {answers}/metadata ;;
  *"fs list"*) exec /bin/cat {answers}/filesystems ;;
  *inspect_node*) exec /bin/cat {answers}/node ;;
  *benchmark*) exec /bin/cat {answers}/jobs ;;
  *"-- date"*) echo 0 ;;
  *) /bin/cat {answers}/text; /bin/cat {answers}/text >&2 ;;
esac
"""
AUDIT_POLICY = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]}
SCHEDULE_FIELDS: list[FieldPath] = [
    ("spec", "timeZone"),
    ("spec", "volumeSnapshotClassName"),
    ("status", "message"),
    ("status", "startedRequest"),
]
ADMINISTRATOR = "administrator"


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because this test has its own control plane."""


def list_commands(group: Any, prefix: str = "") -> Iterator[str]:
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from list_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def pod_status(value: str) -> Manifest:
    """Return the status of a running pod. A kubelet can report containers that the pod does not have."""
    common = {"image": value, "imageID": value, "ready": True, "restartCount": 1}
    running = [{"name": name, "state": {"running": {}}, **common} for name in ("driver", "volumehost")]
    containers = [{"name": value, "state": {"waiting": {}}, **common}, *running]
    conditions = [{"type": "PodScheduled", "status": "False"}, *READY["conditions"]]
    return {"phase": "Running", "podIP": "127.0.0.1", "conditions": conditions, "containerStatuses": containers}


def owners() -> list[Manifest]:
    kinds_and_names = [*((each, each) for each in VALUES.values()), *(("Unknown", each) for each in VALUES.values())]
    return [{"apiVersion": "v1", "kind": kind, "name": name, "uid": name} for kind, name in kinds_and_names]


def bound_volume(name: str, uid: str, metadata: Manifest | None = None) -> Manifest:
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "claimRef": {"namespace": "shop", "name": name, "uid": uid},
        "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"path": f"/csi/{name}"}},
    }
    return item("PersistentVolume", name, metadata=metadata, spec=spec)


def install(plane: ControlPlane) -> None:
    """Create what an administrator would, which is trusted."""
    snapshot_crds = [
        each for each in rendered("curve", "curve") if each["metadata"]["name"].endswith(".snapshot.storage.k8s.io")
    ]
    controller = {"matchLabels": {names.LABEL_NAME: "curve-csi", names.LABEL_COMPONENT: "controller"}}
    template = {"metadata": {"labels": controller["matchLabels"]}, "spec": driver_spec("")}
    dashboard = {"labels": names.labels("curve", names.DASHBOARD)}
    ports = {"ports": [{"port": names.DASHBOARD_PORT}]}
    plane.apply(
        *map(crd.render, kinds.ALL),
        *snapshot_crds,
        *(item("Namespace", name) for name in (SYSTEM, "shop")),
        *(item("ServiceAccount", f"{name}/default") for name in (SYSTEM, "shop")),
        item("ServiceAccount", f"{SYSTEM}/{names.dashboard_viewer('curve')}"),
        item("Service", f"{SYSTEM}/{names.dashboard_name('curve')}", metadata=dashboard, spec=ports),
        item("CSIDriver", DRIVER, STORAGE, spec={}),
        item("StorageClass", "curve", STORAGE, provisioner=DRIVER),
        item("StorageClass", "fast", STORAGE, provisioner=DRIVER),
        item(
            "Deployment",
            f"{SYSTEM}/curve-csi-controller",
            "apps/v1",
            metadata={"labels": controller["matchLabels"]},
            spec={"replicas": 0, "selector": controller, "template": template},
        ),
    )
    run(plane, "create", "clusterrolebinding", ADMINISTRATOR, "--clusterrole=cluster-admin", f"--user={ADMINISTRATOR}")
    run(plane, "wait", "--for=condition=Established", "crd", "--all")
    spec = {"initialRole": "Standby", "claims": {"namespace": "shop"}}
    plane.apply(item("CurveReplication", f"{SYSTEM}/dr", names.API, spec=spec))


def driver_spec(node: str) -> Manifest:
    driver = {"name": "driver", "image": "curve", "args": [f"--driver-name={DRIVER}"]}
    volumehost = {"name": "volumehost", "image": "curve", "ports": [{"name": "http", "containerPort": 9100}]}
    return {"nodeName": node, "containers": [driver, volumehost]}


def add_hostile_objects(cluster: Kubectl, name: str, value: str) -> None:
    """Create one object of each kind that a tenant or a kubelet can write, filled with `value`."""

    def fill(base: Manifest, *more: FieldPath) -> Manifest:
        return cluster.call(lambda kube: create_filled(kube, base, value, more))

    fill(item("Node", name, status={"conditions": [{"type": "Ready", "status": "True"}]}))
    for component in ("node", "volumehost"):
        # The kubelet writes the status of Curve's own pods, but not their spec.
        labels = {names.LABEL_NAME: "curve-csi", names.LABEL_COMPONENT: component}
        add_own_pod(cluster, f"{component}-{name}", labels, name, value)

    bound = claim(name, "curve", volumeName=name) | {"status": {"phase": "Bound"}}
    bound["metadata"]["ownerReferences"] = owners()
    cluster.create(bound_volume(name, fill(bound)["metadata"]["uid"]))
    source = {"apiGroup": "example.com", "kind": value, "name": value}
    fill(claim(f"pending-{name}", "curve", dataSource=source) | {"status": {"phase": "Pending"}})

    claims = [name, f"pending-{name}", value]
    volumes = [{"name": f"v{n}", "persistentVolumeClaim": {"claimName": each}} for n, each in enumerate(claims)]
    spec = {"containers": [{"name": "main", "image": value}], "volumes": volumes}
    fill(item("Pod", f"shop/{name}", spec=spec, status=pod_status(value) | {"phase": "Pending"}))

    for kind, subject in (("Pod", name), ("PersistentVolumeClaim", name), ("PersistentVolumeClaim", f"pending-{name}")):
        reference = {"kind": kind, "namespace": "shop", "name": subject}
        fill(item("Event", f"shop/{kind.lower()}-{subject}", involvedObject=reference, type="Warning"))
    source = {"persistentVolumeClaimName": name}
    fill(item("VolumeSnapshot", f"shop/{name}", names.SNAPSHOT_API, spec={"source": source}, status={}))
    spec = {"schedule": "@daily", "selector": {"matchExpressions": [{"key": value, "operator": "DoesNotExist"}]}}
    schedule = item("CurveSnapshotSchedule", f"shop/{name}", names.API, spec=spec, status={"phase": "Failing"})
    fill(schedule, *SCHEDULE_FIELDS)


def add_own_pod(cluster: Kubectl, name: str, labels: dict[str, str], node: str, value: str) -> None:
    cluster.create(item("Pod", f"{SYSTEM}/{name}", metadata={"labels": labels}, spec=driver_spec(node)))
    changes = {"status": pod_status(value) | {"message": value, "reason": value}}
    cluster.call(lambda kube: kube.patch(Pod, name, SYSTEM, changes, subresource="status"))


def add_interrupted_migration(cluster: Kubectl) -> None:
    """Record a migration that has deleted its PVC, which is when the plugin looks up the PVC's owners."""
    original = claim("interrupted", "fast", volumeMode="Filesystem")
    original["metadata"] |= {"uid": "uid", "ownerReferences": owners(), "annotations": {"note": TEXT}}
    record = Migration("migrate-0", summarize_claim(original), "Retain", to_class="curve")
    key = Request("shop", "interrupted", SYSTEM).key
    metadata = {"labels": {names.MIGRATION_KEY: key}, "annotations": {names.MIGRATION_KEY: record.encode()}}
    cluster.create(bound_volume("interrupted", "uid", metadata))


def write_answers(directory: Path) -> None:
    """Write the output of the commands that the plugin runs in pods."""
    values = list(VALUES.values())
    state = ClusterState(
        time=time.time(),
        status=Status(health="degraded", reasons=[Reason(code="disk_full", message=TEXT, disk=1)], versions=values),
        disks=[Disk(id=1, node="text", path=TEXT, pool=TEXT, state="full")],
        volumes=[Volume(path=f"/csi/{name}", id=n, nodes=values, pool=TEXT) for n, name in enumerate(VALUES, 1)],
    )
    backups = [backup("lost/db", 1, uid=TEXT, name=TEXT, volume_path=TEXT)]
    trash = []
    for number, value in enumerate(values, 1):
        forged = backup(f"lost/forged{number}", 1)
        forged["labels"][MANIFEST_LABEL] = forged["labels"][MANIFEST_LABEL].replace('"fast"', json.dumps(value))
        unreadable = backup("lost/db", 2) | {"id": value, "name": "", "error": {"what": value}}
        backups += [forged, unreadable, backup("lost/db", 3) | {"id": value, "cluster_id": value}]
        spec = bound_volume("deleted", value)["spec"] | {"storageClassName": value, "mountOptions": [value]}
        spec["csi"]["volumeHandle"] = f"1.cluster.default.{number}"
        labels = {SPEC_LABEL: json.dumps(spec), PERSISTENT_VOLUME_LABEL: value}
        row = {"id": number, "size": 1, "status": value, "labels": labels, "deleted": "2020-01-01T00:00:00Z"}
        # The second one is valid enough to be restored.
        spec |= {"storageClassName": "curve", "claimRef": {"namespace": "shop", "name": f"deleted{number}"}}
        texts = dict.fromkeys((MANIFEST_LABEL, NAMESPACE_UID_LABEL), value)
        usable = texts | {SPEC_LABEL: json.dumps(spec), PERSISTENT_VOLUME_LABEL: f"deleted{number}"}
        trash += [row, row | {"labels": usable}]
    node = {key: TEXT for key in ("kernel", "fuse_error", "loop_error", "kubelet_directory", "write_error")}
    node |= {"is_shared": True, "is_selinux_enforcing": False, "free_bytes": 1, "total_bytes": 1}
    job = dict.fromkeys(("depth", "iops", "max_iops", "bytes_per_second", "median_seconds", "p99_seconds"), 1)
    answers = {"state": msgspec.to_builtins(state), "backups": backups, "trash": trash, "node": node}
    answers["jobs"] = {"cpu_model": TEXT, "jobs": [job | {"job": TEXT}]}
    answers["status"] = {"cluster_id": "cluster", "backups": {"store": TEXT}}
    answers["metadata"] = {"restoring": "", "findings": [{"kind": TEXT, "id": 1, "message": TEXT}]}
    answers["filesystems"] = [{"name": value, "status": "ready"} for value in values]
    answers["rescue"] = {"filesystems": answers["filesystems"]}
    for name, answer in answers.items():
        (directory / name).write_text(json.dumps(answer))
    # A command's output has several lines, so a line break in it is passed on.
    (directory / "text").write_text(TEXT.replace("\n", " "))


def replication_status(request: Manifest) -> Manifest:
    """Return the status of a finished request, with the texts that come from the other site through the bucket."""
    values = list(VALUES.values())
    claims = [{"name": f"copy-{name}", "manifest": value, "backupTime": value} for name, value in VALUES.items()]
    claims.append({"name": "failed", "message": TEXT})
    drill = {"namespace": "drill", "uid": TEXT, "time": TEXT, "claims": claims}
    done = request | {"state": "Done", "message": TEXT, "backups": dict.fromkeys([*values, "--all"], TEXT)}
    status = {"message": TEXT, "lastSyncTime": TEXT, "diverged": values, "retained": values}
    return status | {"claims": claims, "drills": [drill], "request": done}


@contextmanager
def controllers(cluster: Kubectl) -> Iterator[None]:
    """Start the plugin's temporary pods and finish its requests for replications, while the block runs."""
    ended = threading.Event()

    async def serve(kube: Any) -> None:
        resource = await kube.require(CurveReplication, "dr", SYSTEM)
        request = resource.status.get("request", {"id": "first", "action": "Drill"})
        if request.get("state") != "Done":
            changes = {"status": replication_status(request)}
            await kube.patch(CurveReplication, "dr", SYSTEM, changes, subresource="status")
        pending = {"labels": f"{names.LABEL_NAME} in (curve-preflight,curve-bench)", "fields": "status.phase=Pending"}
        for pod in await kube.list_all(Pod, **pending):
            with suppress(NotFound):
                await kube.patch(Pod, pod.name, pod.namespace, {"status": pod_status(TEXT)}, subresource="status")

    def repeat() -> None:
        while not ended.wait(0.3):
            cluster.call(serve)

    cluster.call(serve)
    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@dataclass(frozen=True)
class Output:
    """What a command line has printed."""

    line: str
    out: str
    err: str


def run_traced(directory: Path, kubeconfig: Path, lines: list[str]) -> list[Output]:
    """Run the command lines under strace, which writes the file `trace`."""
    for name in ("answers", "bin", "home", "output", "tmp"):
        (directory / name).mkdir()
    write_answers(directory / "answers")
    script = directory / "bin/kubectl"
    script.write_text(KUBECTL.format(real=program("kubectl"), answers=directory / "answers"))
    script.chmod(0o755)
    environment = {
        "PATH": f"{script.parent}:/usr/bin:/bin",
        "HOME": str(directory / "home"),
        "TMPDIR": str(directory / "tmp"),
        "KUBECONFIG": str(kubeconfig),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    calls = "/^(execve|connect|sendto|open|creat|mkdir|rename|link|symlink|unlink|truncate)"
    strace = [str(program("strace")), "-f", "--seccomp-bpf", "-qq", "-s4096", f"--trace={calls}", "--signal=none"]
    subprocess.run(
        [*strace, f"--output={directory / 'trace'}", sys.executable, "-c", RUN_ALL],
        input=json.dumps([[f"--as={ADMINISTRATOR}", *line.split()] for line in lines]).encode(),
        cwd=directory / "home",
        env=environment,
        check=True,
    )

    def read(index: int, descriptor: int) -> str:
        return (directory / f"output/{index}.{descriptor}").read_bytes().decode()

    return [Output(line, read(index, 1), read(index, 2)) for index, line in enumerate(lines)]


def check_output(output: Output) -> None:
    text = output.out + output.err
    assert "Traceback" not in text and "Usage:" not in text, output
    for line in text.split("\n"):
        assert line.isprintable(), output
        # YAML continues a long text on indented lines.
        assert not line.startswith("FORGED"), output
    if output.line.endswith(("=json", "=yaml")):
        assert json.dumps(TEXT)[1:-1] in json.dumps(yaml.safe_load(output.out)), output
    elif output.line.startswith(SHOWING_TEXT):
        assert "[/bold][link=x]" in text, output


def check_processes(trace: list[str], directory: Path) -> None:
    started = [line for line in trace if re.match(r"\d+ +execve", line) and "ENOENT" not in line]
    allowed = {sys.executable, str(directory / "bin/kubectl"), str(program("kubectl")), "/bin/cat"}
    assert {line.split('"')[1] for line in started} <= allowed
    for verb in ("exec", "proxy", "port-forward"):
        assert any(f'"{verb}"' in line for line in started)
    assert not [line for line in started if MARK in line]


def check_connections(trace: list[str], directory: Path, port: int) -> None:
    addresses = {found[1] for line in trace if (found := re.search(r"(?:connect|sendto)\(.*\{(sa_family=.*?)\}", line))}
    api_server = f'sa_family=AF_INET, sin_port=htons({port}), sin_addr=inet_addr("127.0.0.1")'
    # The others are the sockets of `kubectl proxy` and of the C library's cache of user names.
    local = rf'sa_family=AF_UNIX, sun_path="({re.escape(str(directory))}/tmp/\w+/api|/var/run/nscd/socket)"'
    assert {each for each in addresses if not re.fullmatch(local, each)} == {api_server}


def check_files(trace: list[str], directory: Path) -> None:
    # strace writes `???` for a thread that was killed before its call could be read, and so before that call ran.
    accesses = [line for line in trace if not re.match(r"\d+ +(execve|connect|sendto|<|\?\?\?)", line)]
    assert not [line for line in accesses if MARK in line]
    changed = {line.split('"')[1] for line in accesses if "O_RDONLY" not in line}
    own = rf"{re.escape(str(directory))}/(tmp|home/\.kube)(/.*)?|\.\./output/.*|/dev/null|api"
    assert {each for each in changed if not re.fullmatch(own, each)} == {"bundle.tar.gz", "keys.json"}
    assert not list((directory / "tmp").iterdir())
    with tarfile.open(directory / "home/bundle.tar.gz") as archive:
        members = archive.getnames()
    assert "kernel/text.log" in members
    assert all(re.fullmatch(r"[\w%][\w%.-]*", part) for each in members for part in each.split("/"))


def check_requests(audit_log: Path) -> None:
    events = map(json.loads, audit_log.read_text().splitlines())
    requests = [each for each in events if each.get("impersonatedUser", {}).get("username") == ADMINISTRATOR]
    assert {"create", "patch", "delete"} <= {each["verb"] for each in requests}
    for each in requests:
        address = urlsplit(each["requestURI"])
        query = parse_qs(address.query)
        assert each.get("objectRef", {}).get("resource") != "secrets" and ".." not in address.path, each
        assert MARK not in str([query.get("labelSelector"), query.get("fieldSelector")]), each
        assert each["verb"] != "deletecollection", each


def test_hostile_text_stays_data_in_every_command(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert set(list_commands(typer.main.get_command(main.app))) == set(COMMANDS), "add the new command to COMMANDS"
    lines = [f"{command} {arguments}" for command, cases in COMMANDS.items() for arguments in cases]
    lines += [*OTHER_LINES, *(f"{line} --output={format}" for line in WITH_DATA for format in ("json", "yaml"))]

    # The path of a Unix socket below it must be short.
    directory = tmp_path_factory.mktemp("text")
    monkeypatch.setenv("PATH", str(program("kubectl").parent), prepend=":")
    (directory / "policy").write_text(json.dumps(AUDIT_POLICY))
    flags = [f"--audit-policy-file={directory / 'policy'}", f"--audit-log-path={directory / 'audit'}"]
    with ControlPlane(directory, flags=flags) as plane:
        install(plane)
        cluster = Kubectl([f"--kubeconfig={plane.kubeconfig}"], SYSTEM)
        try:
            for name, value in VALUES.items():
                add_hostile_objects(cluster, name, value)
            controller = {names.LABEL_NAME: "curve-csi", names.LABEL_COMPONENT: "controller"}
            add_own_pod(cluster, "controller", controller, "text", TEXT)
            add_own_pod(cluster, "dashboard", names.labels("curve", names.DASHBOARD), "text", TEXT)
            add_interrupted_migration(cluster)
            with controllers(cluster):
                outputs = run_traced(directory, plane.kubeconfig, lines)
        finally:
            cluster.stop_proxy()
        server = yaml.safe_load(plane.kubeconfig.read_text())["clusters"][0]["cluster"]["server"]

    trace = (directory / "trace").read_text().splitlines()
    check_processes(trace, directory)
    check_connections(trace, directory, urlsplit(server).port)
    check_files(trace, directory)
    check_requests(directory / "audit")
    for output in outputs:
        check_output(output)
