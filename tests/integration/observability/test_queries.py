"""Every daemon exports valid metrics, and the alerts and Grafana dashboards use only series that really exist."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from string import Template
from urllib.request import urlopen

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import quotas
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.units import GiB
from testkit.docs.documents import ROOT
from testkit.playground.fs_cluster import volume_store
from tests.integration.fs.cluster import until
from tests.integration.observability import faults
from tests.integration.observability.prometheus import CLUSTER, Prometheus, promtool, running_prometheus
from tests.integration.observability.site import CLAIM_LABELS, CLAIM_OPTIONS, Site, block_load, file_load
from tests.support.alert_rules import MONITORING, RULES
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
SELECTOR = re.compile(r"\b(curve_(?!cluster\b)\w+|up)(\{.*?\})?")
DECLARED_ONLY = {
    "curve_fs_maintenance_failures_total",
    "curve_certificate_expiry_timestamp_seconds",
    "curve_cluster_phase",
    "curve_csi_replication_ready",
    "curve_fs_direct_read_bytes_total",
    "curve_fs_direct_read_fallbacks_total",
    "curve_mds_encrypted_filesystems",
    "curve_mds_encrypted_volumes",
    "curve_node_certificate_expiry_timestamp_seconds",
    "curve_operator_claim_needs_backup_timestamp_seconds",
    "curve_operator_claim_opted_out",
    "curve_replication_diverged_snapshots",
    "curve_replication_info",
    "curve_replication_interval_seconds",
    "curve_replication_point_age_seconds",
    "curve_replication_point_bytes",
    "curve_replication_transferred_bytes_total",
    "curve_snapshotclone_files_total",
    "curve_snapshotclone_namespace_over_limit",
    "curve_snapshotclone_rest_requests_total",
    "curve_snapshotclone_shared_transfers_total",
    "curve_snapshotclone_stopped_tasks_total",
    "curve_volume_local_fault",
    "curve_volume_restored_ratio",
    "curve_volumehost_memory_request_bytes",
}
"""Metrics that only the reference can confirm.

Their series need a rare event, large files, a keyring, a second site, a second snapshotclone instance or Kubernetes.
"""


@contextmanager
def daemon(module: str, *arguments: str, **environment: str) -> Iterator[str]:
    """Run a daemon that the playground lacks, and yield the address of its metrics."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [sys.executable, "-m", module, *arguments, f"--http={address}"]
    with subprocess.Popen(command, env={**os.environ, **environment}) as process:
        try:
            yield address
        finally:
            process.kill()


@pytest.fixture(scope="module")
def kubernetes_targets(site: Site) -> Iterator[dict[str, str]]:
    """Run the CSI driver, and an operator that waits for its API server."""
    layout = site.playground.layout()
    csi = ["all", f"--endpoint=unix://{site.folder}/csi.sock", f"--client={layout.client_file}", "--node-id=playground"]
    kubeconfig = site.folder / "kubeconfig"
    config = {
        "clusters": [{"name": "none", "cluster": {"server": "http://127.0.0.1:1"}}],
        "contexts": [{"name": "none", "context": {"cluster": "none"}}],
        "current-context": "none",
    }
    kubeconfig.write_text(json.dumps(config))
    with (
        daemon("curve_operator.main", "--image=curve:test", KUBECONFIG=str(kubeconfig)) as operator,
        daemon("curve_csi", *csi, f"--volumehost={layout.host_socket}") as driver,
    ):
        yield {"operator": operator, "csi": driver}


@contextmanager
def mounted_ext4(device: Path, directory: Path) -> Iterator[None]:
    subprocess.run(["mkfs.ext4", "-q", "-E", "nodiscard", device, "16M"], check=True)
    subprocess.run(["mount", "--mkdir", device, directory], check=True)
    try:
        yield
    finally:
        # The volume host may be measuring the file system.
        until(lambda: subprocess.run(["umount", directory], check=False).returncode == 0)


async def create_shared_claim(cluster: Cluster) -> None:
    await quotas.create(cluster, "queries", "pvc", max_bytes=GiB)
    async with admin_access(cluster, "queries") as (_, metadata):
        await quotas.set_labels(metadata, await quotas.get(metadata, "queries", "pvc"), CLAIM_LABELS)


@pytest.fixture(scope="module")
def prometheus(
    site: Site, kubernetes_targets: dict[str, str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prometheus]:
    """Scrape every kind of daemon while a block PVC and a shared PVC are in use and one metaserver is down."""
    http = f"127.0.0.1:{free_ports(1)[0]}"
    with ExitStack() as stack:
        enter = stack.enter_context
        enter(block_load(enter(site.attached("/queries", *CLAIM_OPTIONS))))
        enter(mounted_ext4(enter(site.attached("/mounted", *CLAIM_OPTIONS)), site.folder / "ext4"))
        site.curve("backup", "create", "/queries", "--name", "monday")
        stack.callback(site.delete_volume, "/store")
        stack.callback(site.curve, "volume", "release", "/store")
        store = enter(volume_store(site.playground.layout(), "store", GiB, http=http))
        stack.callback(site.curve, "fs", "delete", "queries", "--yes")
        mounted = enter(site.made("queries"))
        site.curve("fs", "store", "add", "queries", store)
        site.on_cluster(create_shared_claim)
        enter(file_load(mounted.one / "pvc", mounted.other / "pvc"))
        # A healthy cluster exports no health reason.
        enter(faults.killed(site, "metaserver3"))
        targets = {**site.metrics_addresses(), **kubernetes_targets, "objectserver": http}
        del targets["metaserver3"]
        yield enter(running_prometheus(tmp_path_factory.mktemp("prometheus"), targets))


def check_series(prometheus: Prometheus, expression: str) -> None:
    """Check that each selector finds series, and that they have the labels by which the expression groups or joins."""
    labels = set()
    for name, matchers in SELECTOR.findall(expression):
        if name in DECLARED_ONLY:
            assert f"| `{name}` |" in (ROOT / "docs/reference/metrics.md").read_text()
        else:
            # Only the current health reasons are exported.
            labels.update(*prometheus.wait_for(name + re.sub(r'reason=~?".*?"', 'reason!=""', matchers)))
    if labels:
        for clause in re.findall(r"\b(?:by|on|ignoring) \((.+?)\)", expression):
            assert set(clause.split(", ")) <= labels, expression


@pytest.mark.parametrize("path", sorted(MONITORING.glob("*.json")), ids=lambda path: path.stem)
def test_every_grafana_query_returns_data(prometheus: Prometheus, path: Path) -> None:
    board = json.loads(path.read_text())
    values = {"__rate_interval": "1m", "curve_cluster": CLUSTER}
    for variable in board["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
            assert any(label in series for series in prometheus.wait_for(Template(selector).substitute(values)))
            values.setdefault(variable["name"], variable.get("allValue"))
    for panel in board["panels"]:
        (target,) = panel["targets"]
        expression = Template(target["expr"]).substitute(values)
        check_series(prometheus, expression)
        is_empty = any(name in expression for name in DECLARED_ONLY)
        (prometheus.query if is_empty else prometheus.wait_for)(expression)


@pytest.mark.parametrize("alert", RULES)
def test_rule_runs_and_names_only_existing_series(prometheus: Prometheus, alert: str) -> None:
    check_series(prometheus, RULES[alert]["expr"])
    prometheus.query(RULES[alert]["expr"])


def test_promtool_accepts_the_metrics_of_every_daemon(prometheus: Prometheus) -> None:
    for target in prometheus.wait_for("up"):
        with urlopen(f"http://{target['instance']}/metrics", timeout=60) as page:
            promtool("check", "metrics", text=page.read().decode())
