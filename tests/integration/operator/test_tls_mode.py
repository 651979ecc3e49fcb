"""Test a change of `spec.tls.mode` with a real API server, real daemons and a volume under I/O."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.api import crd, kinds
from curve_operator.clients.credentials import fetch_reports
from curve_operator.controllers.cluster.tls_mode import CONDITION
from curve_operator.model.observed import component_of
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.proto import mds_pb2
from curve_storage.startup.config import TlsFiles
from curve_storage.units import GiB
from tests.integration.operator.test_compromised_node import NAMESPACE, Site, site, write_and_verify
from tests.support.control_plane import ControlPlane

__all__ = ["site"]
pytestmark = [pytest.mark.etcd, pytest.mark.timeout(900), pytest.mark.slow]


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Provide a separate API server, because the fixture `site` leaves its cluster behind."""
    with ControlPlane(tmp_path_factory.mktemp("control-plane")) as plane:
        plane.apply(*map(crd.render, kinds.ALL))
        done = plane.kubectl("wait", "--for=condition=Established", "crd", "--all")
        assert done.returncode == 0, done.stderr
        yield plane


def describe_condition(site: Site) -> str:
    found = (each for each in site.status["conditions"] if each["type"] == CONDITION)
    return "".join(f"{each['reason']}: {each['message']}" for each in found)


async def count_cleartext(site: Site) -> int:
    pods = [pod for pod in await site.kube.list_all(Pod, NAMESPACE) if component_of(pod) == "chunkserver"]
    reports = await fetch_reports(pods)
    assert len(reports) == 3
    return sum(report.cleartext_connections for report in reports.values())


async def test_mode_changes_in_both_directions_without_a_restart_or_an_io_error(site: Site, tmp_path: Path) -> None:
    await site.until(lambda: site.status["health"] == "Healthy" and not site.status["waitingFor"])
    pods = {pod.metadata.uid for pod in await site.kube.list_all(Pod, NAMESPACE)}
    # The client shares the files of the MDS, which the kubelet updates.
    files = tmp_path / "demo-mds-0" / "tls"
    tls = TlsFiles(ca=files / "ca.crt", cert=files / "tls.crt", key=files / "tls.key")
    cluster = Cluster(ClientConfig(mds=site.status["endpoints"]["mds"], tls=tls))
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/busy", size=GiB))
    volume = await BlockVolume.open(cluster, path="/busy", timeout=120)
    stop = asyncio.Event()
    writer = asyncio.create_task(write_and_verify(volume, stop))
    assert await count_cleartext(site) == 0

    await site.kube.patch(CurveCluster, "demo", NAMESPACE, {"spec": {"tls": {"mode": "AuthenticateOnly"}}})
    await site.until(lambda: describe_condition(site).startswith("AuthenticatedOnly"))
    assert await count_cleartext(site) > 0

    # A pod whose files are not updated holds up the change.
    slow_pod = f"{names.chunkserver_name('demo', 'c0', '/d')}-0"
    site.pods.stale.add(slow_pod)
    await site.kube.patch(CurveCluster, "demo", NAMESPACE, {"spec": {"tls": {"mode": "Encrypt"}}})
    await site.until(lambda: f"waiting for the pods {slow_pod} to" in describe_condition(site))
    site.pods.stale.clear()
    await site.until(lambda: describe_condition(site).startswith("Encrypted"))
    assert await count_cleartext(site) == 0

    stop.set()
    assert await writer > 0
    assert {pod.metadata.uid for pod in await site.kube.list_all(Pod, NAMESPACE)} == pods
    await volume.close()
    await cluster.close()
