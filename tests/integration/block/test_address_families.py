"""Run a cluster in a network with only one address family, configured as the operator configures its pods.

Each test runs this module as a program in new network, mount and PID namespaces, which end with it.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.clients.mds import fetch_mds_view
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.owned_objects import OwnedObjects
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.proto import mds_pb2
from curve_storage.system.network import join_address
from curve_storage.units import GiB, MiB
from curve_storage.wire.token import Keyring
from testkit.certificates import Authority
from tests.support.etcd_cluster import find_etcd

pytestmark = [pytest.mark.root, pytest.mark.etcd, pytest.mark.slow]
NETWORKS = {
    # As in a pod of an IPv6-only cluster, 127.0.0.1 remains. Without it, etcd's 0.0.0.0 would not include IPv6.
    "ipv6": ("fd00::", "true"),
    "ipv4": ("192.0.2.", "[ ! -d /proc/sys/net/ipv6 ] || echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6"),
}
"""For each family, the prefix of its addresses and the command that removes the other family."""


@pytest.mark.parametrize("family", NETWORKS)
def test_cluster_serves_a_volume_with_only_one_address_family(family: str, tmp_path: Path) -> None:
    if family == "ipv6" and not Path("/proc/sys/net/ipv6").exists():
        pytest.skip("the kernel has no IPv6")
    isolated = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child"]
    command = [*isolated, sys.executable, "-m", "tests.integration.block.test_address_families", family, str(tmp_path)]
    try:
        done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=110)
    finally:
        shutil.rmtree(tmp_path)
    assert done.returncode == 0, done.stderr[-8000:]


def set_up_network(family: str, directory: Path) -> list[str]:
    """Add addresses of only one family, and return the addresses of the three chunkservers."""
    prefix, remove_other = NETWORKS[family]
    first, *hosts = (f"{prefix}{number}" for number in range(1, 5))
    (directory / "hosts").write_text(f"{first} mds.test etcd.test\n")
    script = [
        "ip link set lo up",
        remove_other,
        *(f"ip address add {host} dev lo" for host in (first, *hosts)),
        f"mount --bind {directory}/hosts /etc/hosts",
    ]
    subprocess.run(["sh", "-ec", "\n".join(script)], check=True)
    return hosts


async def write_and_read_volume(hosts: list[str], directory: Path) -> None:
    tls = Authority().issue(directory / "tls", "curve")
    keyring = directory / "keyring.json"
    Keyring.generate().save(keyring)
    daemons: list[subprocess.Popen[bytes]] = []

    def start(module: str, name: str, port: int, advertise: str, **config: Any) -> None:
        config |= {"name": name, "listen": f"0.0.0.0:{port}", "http": f"0.0.0.0:{port + 1}", "log_level": "warning"}
        config["keyring"] = str(keyring)
        path = directory / f"{name}.yaml"
        path.write_text(yaml.safe_dump({**config, "advertise": "unset:1", "tls": tls.model_dump(mode="json")}))
        # Like `$(POD_IP):port` in a pod, this has no brackets.
        environment = {**os.environ, "CURVE_ADVERTISE": f"{advertise}:{port}"}
        command = [sys.executable, "-m", f"curve_storage.{module}.main", "--config", str(path)]
        daemons.append(subprocess.Popen(command, env=environment))

    etcd = ["--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd.test:2379"]
    etcd += ["--listen-peer-urls=http://0.0.0.0:2380", "--initial-advertise-peer-urls=http://etcd.test:2380"]
    etcd += ["--initial-cluster=default=http://etcd.test:2380", f"--data-dir={directory}/etcd", "--log-level=error"]
    await asyncio.create_subprocess_exec(find_etcd(), *etcd)
    start("mds", "mds", 6700, "mds.test", etcd={"endpoints": ["etcd.test:2379"]})
    ports = {host: 8200 + 2 * index for index, host in enumerate(hosts)}
    for host, port in ports.items():
        name = f"cs{port}"
        (directory / name).mkdir()
        sizes = {
            "chunk_files": {"size": "2Gi", "sparse": True, "first_batch": 2, "ready": 2},
            "log": {"segment_size": "9Mi", "max_size": "36Mi"},
        }
        place = {"data": str(directory / name), "server": name, "zone": name}
        start("block.chunkserver", name, port, host, mds=["mds.test:6700"], **place, **sizes)

    cluster = Cluster(ClientConfig(mds=["mds.test:6700"], tls=tls), deadline=10)
    while sum(each.serving for each in (await fetch_mds_view(cluster.mds)).chunkservers) < 3:
        assert all(daemon.poll() is None for daemon in daemons), "a daemon has exited"
        await asyncio.sleep(0.2)
    await cluster.mds.topology.CreatePool(mds_pb2.CreatePoolRequest(name="default", copysets=3), timeout=30)
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/v", size=GiB), timeout=30)
    volume = await BlockVolume.open(cluster, path="/v")
    data = os.urandom(MiB)
    await volume.write(0, data)
    assert bytes(await volume.read(0, MiB)) == data
    await volume.close()

    pods = [
        {"metadata": {"labels": {names.LABEL_DAEMON: f"cs{port}"}}, "status": {"podIP": host}}
        for host, port in ports.items()
    ]
    observed = ObservedCluster(
        CurveCluster(),
        OwnedObjects(),
        [from_manifest(Pod, pod) for pod in pods],
        mds_view=await fetch_mds_view(cluster.mds),
    )
    async with aiohttp.ClientSession() as session:
        for host, port in ports.items():
            view = observed.view_of(f"cs{port}")
            assert view is not None and (view.server, view.address) == (f"cs{port}", join_address(host, port))
            async with session.get(f"http://{join_address(host, port + 1)}/healthz") as response:
                assert response.status == 200
    await cluster.close()


if __name__ == "__main__":
    root = Path(sys.argv[2])
    asyncio.run(asyncio.wait_for(write_and_read_volume(set_up_network(sys.argv[1], root), root), 90))
