"""Tests for the NetworkPolicies of all three charts, with non-default ports.

The policies are evaluated according to the Kubernetes specification, which also shows the connections that they refuse.
"""

from collections.abc import Mapping
from typing import Any

import pytest

from curve_operator import names
from curve_storage.model.disk_processes import MAX_PROCESSES
from tests.support.chart_objects import only, rendered
from tests.support.operator_pods import pod_of, role_of, workloads

pytestmark = pytest.mark.medium

Manifest = dict[str, Any]
# Some ports deliberately equal the default of another port, so that a hard-coded default fails the test.
SPEC = {
    "etcd": {"clientPort": 6700, "peerPort": 2379},
    "mds": {"port": 6701, "httpPort": 8200},
    "storage": {
        "nodeSelector": {},
        "directories": [{"path": "/d0"}],
        "port": 8201,
        "httpPort": 6800,
        "processesPerDisk": MAX_PROCESSES,
    },
    "metaserver": {"port": 6801, "httpPort": 2380},
    "dashboard": {"enabled": True},
    "snapShotClone": {"port": 5556, "httpPort": 5555, "restUsersSecret": "users"},
}
EVERYONE = "every pod"
DRIVER = {"snapshot-controller", "controller", "node", "volumehost", "keeper"}
DAEMONS = {"mds", "chunkserver", "metaserver", "snapshotclone"}


def selects(selector: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        (labels.get(each["key"]) in each["values"]) == {"In": True, "NotIn": False}[each["operator"]]
        for each in selector.get("matchExpressions", ())
    )


def is_peer(peer: Mapping[str, Any], pod: Manifest, home: str) -> bool:
    namespace = pod["metadata"]["namespace"]
    if "namespaceSelector" in peer:
        there = selects(peer["namespaceSelector"], {"kubernetes.io/metadata.name": namespace})
    else:
        there = namespace == home
    return there and selects(peer.get("podSelector", {}), pod["metadata"]["labels"])


def admitted(policies: list[Manifest], source: Manifest, target: Manifest, port: Manifest) -> bool:
    """Return whether the policies allow `source` to connect to `port` of `target`.

    A pod that no policy selects accepts all traffic. A rule without peers or ports matches all peers or ports.
    """
    home = target["metadata"]["namespace"]
    own = [
        each["spec"]
        for each in policies
        if each["metadata"]["namespace"] == home
        and "Ingress" in each["spec"]["policyTypes"]
        and selects(each["spec"]["podSelector"], target["metadata"]["labels"])
    ]
    return not own or any(
        (not rule.get("ports") or any(one["port"] in (port["name"], port["containerPort"]) for one in rule["ports"]))
        and (not rule.get("from") or any(is_peer(peer, source, home) for peer in rule["from"]))
        for spec in own
        for rule in spec.get("ingress") or ()
    )


def connections(policy: Manifest, cluster: Manifest, operator: str = "storage") -> dict[str, set[str]]:
    """Map each ROLE:PORT to the peers that may connect.

    `policy` holds the values below `networkPolicy`, `cluster` extra ones for the cluster's release, and `operator` the
    namespace of the operator's release.
    """
    on = {"enabled": True, **policy}
    ports = {"controller": {"httpPort": 1}, "node": {"httpPort": 2}, "volumehost": {"httpPort": 4}}
    values = {"networkPolicy": {**on, **cluster}, "cluster": {"spec": SPEC}, "csi": ports}
    documents = [
        *rendered("curve", "storage", values, only("cluster", "csi"), "--no-hooks"),
        *rendered(
            "curve", operator, {"networkPolicy": on, "operator": {"httpPort": 5}}, only("operator"), "--no-hooks"
        ),
        *workloads(SPEC, "storage"),
    ]
    ours = {role_of(pod): pod for pod in (pod_of(each) for each in documents if "template" in each.get("spec", {}))}

    def stranger(namespace: str, labels: Mapping[str, str]) -> Manifest:
        return {"metadata": {"namespace": namespace, "labels": labels}}

    sources = {
        **ours,
        **{f"false {role}": stranger("tenant", pod["metadata"]["labels"]) for role, pod in ours.items()},
        **{f"a pod in {namespace}": stranger(namespace, {}) for namespace in ("storage", "monitoring", "tools")},
        "another cluster": stranger("storage", names.labels("other", "mds")),
    }
    policies = [each for each in documents if each["kind"] == "NetworkPolicy"]
    found = {}
    for role, pod in ours.items():
        unnamed = {"name": "any other", "containerPort": 22}
        for port in (unnamed, *(port for each in pod["spec"]["containers"] for port in each.get("ports", ()))):
            if inside := {name for name, source in sources.items() if admitted(policies, source, pod, port)}:
                found[f"{role}:{port['name']}"] = {EVERYONE} if inside == sources.keys() else inside
    return found


def expected(scrapers: set[str], clients: set[str], *, operator_apart: bool = False) -> dict[str, set[str]]:
    users = {"curve-operator", "objectserver", "fs-worker", *DRIVER, *clients}
    reporting = ("objectserver", *(DRIVER - {"keeper", "snapshot-controller"}))
    found = {
        "etcd:client": {"etcd", "mds", "snapshotclone", "curve-operator"},
        "etcd:peer": {"etcd"},
        **{key: {"dashboard", *DAEMONS, *users} for key in ("mds:rpc", "chunkserver:data", "metaserver:data")},
        **{f"chunkserver:data-{n}": {"dashboard", *DAEMONS, *users} for n in range(2, MAX_PROCESSES + 1)},
        "snapshotclone:rpc": {"dashboard", *DAEMONS, *users},
        "objectserver:data": {"snapshotclone", *users},
        # Any application may ask for write ownership. The node plugin checks its token.
        "node:ownership": {EVERYONE},
        **{f"{role}:http": {"curve-operator", *scrapers} for role in ("etcd", "fs-worker", *DAEMONS)},
        # The operator asks these pods which credentials they use.
        **{f"{role}:http": {"curve-operator", *scrapers} for role in reporting},
        "curve-operator:http": scrapers,
    }
    scraped = (port for port in found if port.endswith(":http") and not (operator_apart and "operator" in port))
    found |= {port: {"dashboard", *found[port]} for port in scraped}
    return {port: inside for port, inside in found.items() if inside}


def test_each_port_is_open_only_to_peers_that_need_it() -> None:
    assert connections({}, {}) == expected({"a pod in monitoring"}, set())


def test_clients_of_the_object_servers_can_read_directly_from_the_chunkservers() -> None:
    tools = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "tools"}}}]
    found = connections({}, {"clientsFrom": tools})
    assert {"volumehost", "a pod in tools"} <= found["objectserver:data"] <= found["chunkserver:data"]


@pytest.mark.parametrize(("named", "port"), [("restFrom", "snapshotclone:rest"), ("dashboardFrom", "dashboard:web")])
def test_rest_and_dashboard_clients_reach_only_their_port(named: str, port: str) -> None:
    tools = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "tools"}}}]
    opened = {port: {"a pod in tools"}}
    assert connections({}, {named: tools}) == expected({"a pod in monitoring"}, set()) | opened


@pytest.mark.parametrize("named", ["metricsFrom", "clientsFrom"])
def test_values_add_allowed_peers_and_empty_list_allows_none(named: str) -> None:
    lists: dict[str, Any] = {"metricsFrom": [], "clientsFrom": []}
    lists[named] = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "tools"}}}]
    found = connections({"metricsFrom": lists["metricsFrom"]}, {**lists, "operatorNamespace": "operators"}, "operators")
    assert found == expected(*({"a pod in tools"} if lists[each] else set() for each in lists), operator_apart=True)
