"""Tests for the replacement of credentials after a leak, and for the repair of dates that a wrong clock has written."""

import copy
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, cast

import msgspec
import pytest
from cryptography import x509

from curve_csi.kube.node_certificate import is_renewal_due
from curve_kube.objects.core import Secret, Taint
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.controllers.cluster import replacement
from curve_operator.controllers.cluster.deadline import MAX_COUNTED_GAP, PHASE_TIMEOUT, RECORD_INTERVAL
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.controllers.cluster.write_secrets import SecretWriter
from curve_operator.model.actions import ConditionUpdate, Delete, SecretAction, SetVolumes
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.replacement import CredentialsView
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_storage.errors import CurveError, Unavailable
from curve_storage.telemetry.credentials import CredentialReport, digest
from testkit.secret_watches import private_keys
from tests.support.kube_objects import secret_value
from tests.unit.operator.conftest import DIRECTORIES, START, World, random_bytes

pytestmark = pytest.mark.medium
KEY_SECRETS = ("demo-ca", "demo-etcd-ca", "demo-keyring")
ENOUGH = 45
"""A number of reconciles within which a replacement ends."""


class Leak:
    """A settled cluster with a node plugin on n0, whose Secrets are written by the operator's real code."""

    def __init__(self, world: World) -> None:
        world.settle()
        self.world = world
        self.pods = [self.pod("plugin", "n0", "demo-client-tls")]
        self.unwritable: set[str] = set()
        self.writes: list[dict[str, Any]] = []
        self.renews = True
        """Whether the node plugin renews its certificate when that is due."""
        self.node_certificate = self._issue_to_node()
        self.object_servers: dict[str, dict[str, Any]] = {}
        """The Deployments of a paused file system, which no reconciler updates."""
        self.kept_unready: set[str] = set()
        """The StatefulSets whose pods keep running as they are, but are not ready."""
        self.deleted_pods: list[str] = []
        self.api_clock_offset = timedelta()
        """How far the API server's clock is ahead of the operator's."""

    @staticmethod
    def pod(name: str, node: str, secret: str, application: str = "curve-csi", created: datetime = START) -> Pod:
        spec = {
            "nodeName": node,
            "containers": [{"name": "driver", "ports": [{"name": "http", "containerPort": 1}]}],
            "volumes": [{"name": "config", "projected": {"sources": [{"secret": {"name": secret}}]}}],
        }
        metadata = {"name": name, "labels": {names.LABEL_NAME: application}, "creationTimestamp": created.isoformat()}
        return from_manifest(Pod, {"metadata": metadata, "spec": spec, "status": {"phase": "Running"}})

    def name(self, secret: str) -> str:
        """Return the current name of the Secret that initially has this name."""
        return secret if secret == "demo-client-tls" else secret + self.world.settings.secret_suffix

    def secret_names(self) -> set[str]:
        return {name for kind, name in self.world.objects if kind == "Secret"}

    def value(self, secret: str, key: str) -> bytes:
        return secret_value(self.world.objects["Secret", self.name(secret)], key)

    def key_secrets(self) -> list[dict[str, str]]:
        return [copy.deepcopy(self.world.objects["Secret", self.name(name)]["data"]) for name in KEY_SECRETS]

    def request(self, **credentials: object) -> None:
        self.world.resource["spec"]["credentials"] = credentials

    async def apply(self, _kind: object, manifest: dict[str, Any], _manager: str) -> None:
        """Stand in for the API server."""
        name = manifest["metadata"]["name"]
        if name.startswith(tuple(self.unwritable)):
            raise Unavailable("cannot write the Secret", where=name)
        manifest["metadata"]["managedFields"] = [{"time": (self.world.now + self.api_clock_offset).isoformat()}]
        self.world.objects["Secret", name] = manifest
        self.writes.append(manifest)

    async def reconcile(self, times: int = 1) -> ConditionUpdate | None:
        world = self.world
        for _ in range(times):
            bundle = self.value("demo-client-tls", "ca.crt")
            if self.renews and is_renewal_due(self.node_certificate, bundle, world.now):
                self.node_certificate = self._issue_to_node()
            report = CredentialReport([digest(bundle)], [self.node_certificate.decode()])
            view = CredentialsView(self.pods, {"plugin": report}, OwnedObjects(self.object_servers.values()))
            observed = replace(world.observed(), credentials=view)
            settings = world.settings
            plan, _ = make_plan(settings, observed, world.now)
            for action in plan.actions:
                if isinstance(action, Delete) and action.kind == "Pod":
                    self.deleted_pods.append(action.name)
                    self.pods = [pod for pod in self.pods if pod.name != action.name]
                if isinstance(action, SecretAction):
                    with suppress(CurveError):
                        await SecretWriter(cast(Any, self), settings, observed, world.now).apply(action)
                elif isinstance(action, SetVolumes) and action.name in self.object_servers:
                    self.object_servers[action.name]["spec"]["template"]["spec"]["volumes"] = action.volumes
                else:
                    world.carry_out(replace(plan, actions=[action]))
            self._run_pods()
            # A rollout gives each restarted daemon some seconds to catch up.
            world.later(seconds=20)
        return next((each for each in plan.conditions if each.type == replacement.CONDITION), None)

    async def phase_after(self, times: int) -> str:
        condition = await self.reconcile(times)
        return condition.reason if condition else ""

    async def wait_until(self, end: datetime) -> None:
        """Let the time pass while the operator works. The last reconcile is before `end`."""
        while end - self.world.now >= RECORD_INTERVAL:
            began = self.world.now
            await self.reconcile()
            self.world.now = began + RECORD_INTERVAL
        self.world.now = end

    async def reach(self, phase: str) -> ConditionUpdate:
        """Reconcile until the condition has this reason, for at most an hour."""
        for _ in range(180):
            if (condition := await self.reconcile()) and condition.reason == phase:
                return condition
        raise AssertionError(f"the replacement has not reached {phase}: {condition}")

    def _run_pods(self) -> None:
        world = self.world
        kept = {pod["owner"]: pod for pod in world.pods if pod["owner"] in self.kept_unready}
        world.run_all()
        for name in self.kept_unready:
            world.run(name, ready=False)
        # A StatefulSet does not replace a pod that is not ready.
        for pod in world.pods:
            pod["metadata"] = kept.get(pod["owner"], pod)["metadata"]

    def _issue_to_node(self) -> bytes:
        authority = parse_authority(self.world.observed().get(Secret, self.name("demo-ca")))
        assert authority is not None
        return tls.issue(authority, "node", ["curve:node:n0"], self.world.now).cert


@pytest.fixture
def leak(world: World) -> Leak:
    return Leak(world)


def count_moved_chunkservers(world: World) -> int:
    """Return how many chunkservers have been restarted with the new names of the Secrets."""
    return sum(world.settings.keyring_secret in str(world.objects["StatefulSet", n]) for n in world.chunkservers())


def deadline_of(condition: ConditionUpdate) -> datetime:
    return datetime.fromisoformat(condition.message.rpartition("the deadline of this phase is ")[2])


def is_valid(cert: bytes, now: datetime) -> bool:
    certificate = x509.load_pem_x509_certificate(cert)
    return certificate.not_valid_before_utc <= now < certificate.not_valid_after_utc


async def test_replacement_ends_within_minutes_and_happens_once(leak: Leak) -> None:
    assert await leak.phase_after(1) == ""
    old = leak.value("demo-ca", "tls.crt")
    leak.request(generation=1)
    assert await leak.phase_after(ENOUGH) == "Replaced"
    assert old not in leak.value("demo-client-tls", "ca.crt")
    assert leak.value("demo-etcd-tls", "ca.crt") == leak.value("demo-etcd-ca", "tls.crt")
    assert list(keyring.parse(leak.value("demo-keyring", "keyring.json"), "", START).keys) == ["k2"]
    replaced = leak.value("demo-ca", "tls.crt")
    leak.world.later(days=31)
    assert [await leak.phase_after(1) for _ in range(3)] == ["Replaced"] * 3
    assert b'"k3"' in leak.value("demo-keyring", "keyring.json"), "the routine rotation must resume"
    assert leak.value("demo-ca", "tls.crt") == replaced


async def test_removing_the_request_is_a_change_whose_end_is_reported(leak: Leak) -> None:
    leak.request(generation=1)
    await leak.reconcile(ENOUGH)
    first = leak.value("demo-ca", "tls.crt")
    leak.request()
    assert await leak.phase_after(ENOUGH) == "Replaced"
    assert first not in leak.value("demo-client-tls", "ca.crt")


async def test_old_ca_stays_trusted_until_every_ready_node_has_a_new_certificate(leak: Leak) -> None:
    old = leak.value("demo-ca", "tls.crt")
    # The cordon keeps the daemons away. Those of a failed node would not restart before each phase's deadline.
    leak.world.nodes.append(Node("n3", {}, unschedulable=True))
    leak.pods = [leak.pod("plugin", "n3", "demo-client-tls")]
    leak.renews = False
    leak.request(generation=1)
    await leak.reach("Switching")
    await leak.wait_until(leak.world.now + PHASE_TIMEOUT - timedelta(minutes=2))
    assert await leak.phase_after(3) == "Switching"
    assert old in leak.value("demo-mds-tls", "ca.crt")
    assert b'"k1"' in leak.value("demo-keyring", "keyring.json")
    leak.world.nodes[3] = replace(leak.world.nodes[3], ready=False)
    assert await leak.phase_after(2) == "Revoking"
    condition = await leak.reconcile(15)
    assert condition is not None and condition.ok and "not ready: n3" in condition.message


async def test_tainted_node_cannot_block_a_replacement_after_a_rollback_has_dropped_the_list(leak: Leak) -> None:
    leak.renews = False
    taint = Taint(key=names.TAINT_COMPROMISED, effect="NoExecute")
    leak.world.nodes[0] = replace(leak.world.nodes[0], taints=(taint,))
    leak.request(generation=1)
    assert await leak.phase_after(ENOUGH) == "Replaced"


def test_no_daemon_is_placed_on_a_labeled_node_whatever_it_tolerates(make_world: type[World]) -> None:
    placement = {"tolerations": [{"operator": "Exists"}]}
    spec = {**DIRECTORIES, "placement": placement, "metaserver": {}, "dashboard": {"enabled": True}}
    world = make_world(spec, nodes=4)
    world.nodes[0] = replace(world.nodes[0], labels={names.LABEL_COMPROMISED: "true"})
    for _ in range(5):
        world.step()
        world.run_all()
    workloads = [each for (kind, _), each in world.objects.items() if kind in ("StatefulSet", "Deployment")]
    assert {each["metadata"]["annotations"].get(names.ANNOTATION_NODE) for each in workloads} == {
        None,
        "n1",
        "n2",
        "n3",
    }
    for each in workloads:
        (required,) = each["spec"]["template"]["spec"]["affinity"]["nodeAffinity"].values()
        for term in required["nodeSelectorTerms"]:
            assert {"key": names.LABEL_COMPROMISED, "operator": "DoesNotExist"} in term["matchExpressions"]


async def test_secrets_wait_for_one_that_cannot_be_written(leak: Leak) -> None:
    old = leak.value("demo-ca", "tls.crt")
    leak.unwritable = {"demo-etcd-ca"}
    leak.request(generation=1)
    await leak.reconcile(10)
    assert leak.value("demo-ca", "tls.crt") == old
    assert leak.world.settings.secret_suffix.startswith("-1-"), "each attempt must not choose new names"
    assert "Secret" not in {each.kind for each in leak.world.plan().actions if isinstance(each, Delete)}
    leak.unwritable = set()
    assert await leak.phase_after(ENOUGH) == "Replaced"


@pytest.mark.parametrize("reconciles", [2, 9, 20, 26, ENOUGH])
async def test_keys_that_a_compromised_node_could_read_are_replaced_again(leak: Leak, reconciles: int) -> None:
    leak.request(compromisedNodes=["gone"])
    await leak.reconcile(reconciles)
    watched = leak.name("demo-admin-tls")
    leak.pods += [leak.pod("worker", "gone", watched), leak.pod("harmless", "gone", "demo-client-tls")]
    exposed = leak.key_secrets()
    assert await leak.phase_after(5) == "Isolating"
    assert leak.key_secrets() == exposed
    del leak.pods[1]
    assert await leak.phase_after(ENOUGH) == "Replaced"
    assert watched not in leak.secret_names()
    assert not {value for data in exposed for value in data.values()} & {
        value for data in leak.key_secrets() for value in data.values()
    }


async def test_no_new_key_is_ever_written_under_a_name_that_existed_before_the_request(leak: Leak) -> None:
    watched: set[str] = set()
    # The last request restores the original spec, which must not restore the original names.
    for credentials in ({"generation": 1}, {}):
        watched |= leak.secret_names()
        leak.writes.clear()
        leak.request(**credentials)
        assert await leak.phase_after(ENOUGH) == "Replaced"
        assert private_keys(leak.writes)
        assert leak.secret_names() & watched == {"demo-client-tls"}
        assert not private_keys(each for each in leak.writes if each["metadata"]["name"] in watched)

    # The same holds for routine renewals, and after the loss of all Secrets.
    leak.world.later(days=300)
    await leak.reconcile(3)
    leak.world.resource["status"]["secretSuffix"] = leak.world.settings.secret_suffix
    for name in leak.secret_names() - {"demo-client-tls"}:
        del leak.world.objects["Secret", name]
    leak.renews = False
    await leak.reconcile(3)
    assert leak.value("demo-mds-tls", "tls.key")
    assert not private_keys(each for each in leak.writes if each["metadata"]["name"] in watched)


async def test_new_names_cannot_be_predicted(make_world: type[World]) -> None:
    suffixes = set()
    for _ in range(2):
        leak = Leak(make_world(DIRECTORIES))
        leak.request(generation=1)
        await leak.reconcile(2)
        suffixes.add(leak.world.settings.secret_suffix)
    assert len(suffixes) == 2


async def test_cluster_that_is_created_again_after_a_leak_avoids_the_default_names(leak: Leak) -> None:
    leak.request(generation=1)
    watched = leak.secret_names()
    for name in watched:
        del leak.world.objects["Secret", name]
    for _ in range(4):
        settings = leak.world.settings
        writer = SecretWriter(cast(Any, leak), settings, leak.world.observed(), START)
        for action in leak.world.plan().actions:
            if isinstance(action, SecretAction):
                await writer.apply(action)
    assert leak.value("demo-mds-tls", "tls.key")
    assert leak.secret_names() & watched == {"demo-client-tls"}


async def test_keys_stay_until_the_last_pod_has_left_the_old_names(leak: Leak) -> None:
    leak.pods.append(leak.pod("objects", "n1", "demo-keyring", names.STORE_APPLICATION))
    old = leak.key_secrets()
    leak.request(generation=1)
    condition = await leak.reconcile(ENOUGH)
    assert condition is not None and condition.message.startswith("waiting for objects to restart")
    assert leak.key_secrets() == old and "demo-keyring" in leak.secret_names()


async def test_intruder_who_keeps_copysets_unhealthy_delays_the_restarts_only_until_the_deadline(leak: Leak) -> None:
    world = leak.world
    world.mds = replace(world.mds, copysets_healthy=0)
    leak.request(generation=1)
    await leak.reach("Renaming")
    condition = await leak.reconcile(10)
    assert condition is not None
    deadline = deadline_of(condition)
    # Only the three etcd members and the MDS have restarted.
    assert deadline - START == timedelta(minutes=1 + 10 + 4 * 3)
    await leak.wait_until(deadline - timedelta(seconds=1))
    await leak.reconcile()
    assert count_moved_chunkservers(world) == 0
    await leak.reconcile()
    assert count_moved_chunkservers(world) == 3
    await leak.reach("Replaced")


@pytest.mark.parametrize("interruption", ["pause", "outage"])
async def test_restarts_stay_rolling_after_a_long_interruption(leak: Leak, interruption: str) -> None:
    world = leak.world
    leak.request(generation=1)
    await leak.reach("Renaming")
    if interruption == "pause":
        world.resource["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
        await leak.wait_until(world.now + 3 * PHASE_TIMEOUT)
        world.resource["metadata"]["annotations"] = {}
    else:
        world.now += 3 * PHASE_TIMEOUT
    moved = [count_moved_chunkservers(world)]
    while await leak.phase_after(1) == "Renaming":
        moved.append(count_moved_chunkservers(world))
    assert set(moved) == {0, 1, 2, 3}
    await leak.reach("Replaced")


async def test_pods_get_time_to_confirm_after_an_outage_of_the_operator(leak: Leak) -> None:
    leak.pods.append(leak.pod("silent", "n1", "demo-client-tls"))
    leak.request(generation=1)
    await leak.reach("Revoking")
    leak.world.later(days=1)
    keys = leak.key_secrets()
    await leak.wait_until(leak.world.now + PHASE_TIMEOUT - 2 * MAX_COUNTED_GAP)
    assert not leak.deleted_pods
    await leak.wait_until(leak.world.now + 2 * MAX_COUNTED_GAP)
    assert leak.deleted_pods == ["silent"]
    assert leak.key_secrets() == keys


async def test_intruder_who_keeps_the_operator_down_most_of_the_time_cannot_stop_the_deadline(leak: Leak) -> None:
    leak.renews = False
    leak.request(generation=1)
    await leak.reach("Switching")
    for _ in range(PHASE_TIMEOUT // MAX_COUNTED_GAP + 1):
        leak.world.later(minutes=6)
        phase = await leak.phase_after(1)
    assert phase == "Revoking"


async def test_slow_but_steady_restarts_of_many_nodes_never_reach_the_deadline(make_world: type[World]) -> None:
    leak = Leak(make_world(DIRECTORIES, nodes=20))
    world = leak.world
    leak.request(generation=1)
    await leak.reach("Renaming")
    moved = 0
    while moved < 20:
        # Each node takes two minutes.
        world.later(seconds=100)
        await leak.reconcile()
        before = moved
        moved = count_moved_chunkservers(world)
        assert moved <= before + 1


async def test_etcd_member_that_cannot_terminate_does_not_keep_the_old_keys_valid(leak: Leak) -> None:
    leak.request(generation=1)
    await leak.reach("Distributing")
    (hung,) = (pod for pod in leak.world.pods if pod["owner"] == "demo-etcd-a")
    hung["metadata"]["deletionTimestamp"] = leak.world.now.isoformat()
    leak.kept_unready = {"demo-etcd-a"}
    await leak.reach("Revoking")
    await leak.wait_until(leak.world.now + PHASE_TIMEOUT)
    leak.writes.clear()
    condition = await leak.reconcile(10)
    assert condition is not None and condition.message.startswith("waiting for demo-etcd-a to restart")
    assert condition.message.endswith("the deadline of this phase has passed")
    assert not leak.writes, "pods that are older than their Secrets would be restarted again"


async def test_object_servers_of_a_paused_file_system_get_only_the_new_names_at_the_deadline(leak: Leak) -> None:
    def deployment() -> dict[str, Any]:
        sources = [{"configMap": {"name": "objects"}}, {"secret": {"name": leak.name("demo-keyring")}}]
        volumes = [{"name": "a", "projected": {"sources": sources}}, {"name": "b", "secret": {"secretName": "own"}}]
        spec = {"template": {"spec": {"containers": [{"name": "c", "image": "old"}], "volumes": volumes}}}
        return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "objects"}, "spec": spec}

    leak.object_servers["objects"] = deployment()
    old_pod = leak.pod("objects-1", "n1", "demo-keyring", names.STORE_APPLICATION)
    leak.pods.append(old_pod)
    leak.request(generation=1)
    await leak.reach("Distributing")
    assert leak.object_servers["objects"] == deployment()

    # The Deployment's previous ReplicaSet creates a pod that cannot start, which must not hold up the replacement.
    leak.pods.append(msgspec.structs.replace(old_pod, status=msgspec.structs.replace(old_pod.status, phase="Pending")))
    await leak.reach("Replaced")
    assert leak.deleted_pods == ["objects-1"]


async def test_daemon_on_a_failed_node_does_not_return_with_the_old_names(leak: Leak) -> None:
    leak.world.nodes[1] = replace(leak.world.nodes[1], ready=False)
    leak.pods.append(leak.pod("stranded", "n1", "demo-keyring", names.APPLICATION))
    leak.request(generation=1)
    # The daemons of that node cannot restart, so the phases end at their deadlines, which restart etcd.
    await leak.reach("Replaced")
    assert [name for name in leak.deleted_pods if "etcd" not in name] == ["stranded"]
    assert count_moved_chunkservers(leak.world) == 3


async def test_compromised_node_does_not_get_the_new_names_at_the_deadline(leak: Leak) -> None:
    world = leak.world
    world.nodes[2] = replace(world.nodes[2], taints=(Taint(key=names.TAINT_COMPROMISED, effect="NoExecute"),))
    world.mds = replace(world.mds, error="flooded")
    leak.request(generation=1)
    await leak.reach("Replaced")
    moved = [world.settings.keyring_secret in str(world.objects["StatefulSet", each]) for each in world.chunkservers()]
    assert moved == [True, True, False]


@pytest.mark.parametrize("offset", [timedelta(hours=hours) for hours in (0, -2, 2)])
async def test_pod_that_never_answers_is_restarted_once_before_the_replacement_is_reported(
    leak: Leak, offset: timedelta
) -> None:
    old = leak.value("demo-ca", "tls.crt")
    leak.api_clock_offset = offset
    leak.pods.append(leak.pod("flooded", "n1", "demo-client-tls", created=START + offset))
    leak.request(generation=1)
    await leak.reach("Revoking")
    condition = await leak.reconcile(10)
    assert condition is not None and condition.reason == "Revoking"
    assert old not in leak.value("demo-mds-tls", "ca.crt") and not leak.deleted_pods
    await leak.wait_until(deadline_of(condition))
    assert await leak.phase_after(1) == "Revoking"
    leak.pods.append(leak.pod("flooded", "n1", "demo-client-tls", created=leak.world.now + offset))
    assert await leak.phase_after(2) == "Replaced"
    assert leak.deleted_pods == ["flooded"]


async def test_etcd_members_drop_the_old_ca_although_one_is_kept_unready(leak: Leak) -> None:
    leak.request(generation=1)
    await leak.reach("Distributing")
    leak.kept_unready = {"demo-etcd-a"}

    def trusted() -> set[str]:
        members = (pod for pod in leak.world.pods if pod["owner"].startswith("demo-etcd"))
        return {pod["metadata"]["annotations"].get(names.ANNOTATION_TRUST, "") for pod in members}

    await leak.reach("Switching")
    assert trusted() == {etcd.trust_hash(leak.value("demo-etcd-tls", "ca.crt"))} != {""}
    await leak.reach("Replaced")
    assert trusted() == {""}
    assert leak.value("demo-etcd-tls", "ca.crt") == leak.value("demo-etcd-ca", "tls.crt")


async def test_loss_of_the_quorum_of_etcd_does_not_keep_the_old_keys_valid(make_world: type[World]) -> None:
    leak = Leak(make_world({**DIRECTORIES, "etcd": {"count": 1}}))
    leak.world.nodes[0] = replace(leak.world.nodes[0], taints=(Taint(key=names.TAINT_COMPROMISED, effect="NoExecute"),))
    leak.request(compromisedNodes=["n0"])
    assert "etcd to be recreated" in (await leak.reach("Renaming")).message
    await leak.reach("Replaced")


@pytest.mark.parametrize("phase", ["Renaming", "Switching"])
async def test_clock_that_was_ahead_does_not_postpone_the_deadline(leak: Leak, phase: str) -> None:
    leak.world.mds = replace(leak.world.mds, copysets_healthy=0)
    leak.renews = False
    leak.world.later(days=2)
    leak.request(generation=1)
    await leak.reach(phase)
    leak.world.later(days=-2)
    await leak.reach("Replaced")
    assert is_valid(leak.value("demo-mds-tls", "tls.crt"), leak.world.now)


async def test_etcd_members_do_not_restart_together_because_the_secret_of_their_ca_is_renamed(leak: Leak) -> None:
    leak.request(generation=1)
    await leak.reconcile()
    world = leak.world
    world.objects["Secret", leak.name("demo-etcd-ca")]["metadata"]["creationTimestamp"] = "2026-01-02T00:00:00Z"
    for pod in world.pods:
        pod["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z"
        pod["status"]["containerStatuses"] = [
            {"name": "c", "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}}}
        ]
    assert not world.observed().etcd.known
    assert not [each for each in world.plan().actions if isinstance(each, Delete)]


async def test_csi_controller_on_a_compromised_node_keeps_the_secrets_from_being_renamed(leak: Leak) -> None:
    pod = leak.pod("controller", "gone", "demo-client-tls")
    labels = {**pod.metadata.labels, names.LABEL_COMPONENT: "controller"}
    leak.pods.append(msgspec.structs.replace(pod, metadata=msgspec.structs.replace(pod.metadata, labels=labels)))
    leak.request(compromisedNodes=["gone"])
    assert await leak.phase_after(3) == "Isolating"
    assert not leak.world.settings.secret_suffix


@pytest.mark.parametrize(
    ("is_compromised", "lost_replicas", "restarts"), [(True, 24, True), (True, 20, False), (False, 24, False)]
)
async def test_chunkservers_restart_with_degraded_copysets_only_if_a_compromised_node_explains_them(
    leak: Leak, is_compromised: bool, lost_replicas: int, restarts: bool
) -> None:
    world = leak.world
    taints = (Taint(key=names.TAINT_COMPROMISED, effect="NoExecute"),) if is_compromised else ()
    world.nodes[2] = replace(world.nodes[2], taints=taints)
    world.change(3, online=False, copysets=lost_replicas)
    world.mds = replace(world.mds, copysets_healthy=0, pools=(replace(world.mds.pools[0], copysets_healthy=0),))
    leak.request(generation=1)
    await leak.reconcile(10)
    restarted = [
        world.settings.keyring_secret in str(world.objects["StatefulSet", each]) for each in world.chunkservers()
    ]
    assert restarted == [restarts, restarts, False]


@pytest.mark.parametrize("days_ahead", [2, 300, 3000])
async def test_everything_that_a_fast_clock_has_issued_is_repaired(leak: Leak, days_ahead: int) -> None:
    world = leak.world
    del world.objects["Secret", "demo-mds-tls"]
    world.later(days=days_ahead)
    await leak.reconcile(8)
    world.later(days=2)
    await leak.reconcile(8)
    assert not is_valid(leak.value("demo-mds-tls", "tls.crt"), START)
    world.now = START
    await leak.reconcile(8)
    for kind, name in world.objects:
        if kind == "Secret" and leak.value(name, "tls.crt"):
            assert is_valid(leak.value(name, "tls.crt"), START), name
    assert not world.plan().actions


async def test_slow_clock_leaves_certificates_that_are_valid_at_the_real_time(leak: Leak) -> None:
    trust = etcd.trust_hash(leak.value("demo-etcd-tls", "ca.crt"))
    node_certificate = leak.node_certificate
    leak.world.later(days=-5000)
    await leak.reconcile(8)
    for name in ("demo-ca", "demo-mds-tls", "demo-etcd-ca", "demo-etcd-tls"):
        assert is_valid(leak.value(name, "tls.crt"), START) and is_valid(leak.value(name, "tls.crt"), leak.world.now)
    authority = parse_authority(leak.world.observed().get(Secret, "demo-ca"))
    assert authority is not None and tls.is_signed_by(node_certificate, authority)
    assert etcd.trust_hash(leak.value("demo-etcd-tls", "ca.crt")) != trust, "etcd must restart to load the new dates"


def test_token_keys_from_the_future_are_still_rotated() -> None:
    ring, _ = keyring.rotate(keyring.generate(START + timedelta(days=900), random_bytes), START, random_bytes)
    ring, _ = keyring.rotate(ring, START + keyring.ROTATE_AFTER, random_bytes)
    assert list(ring.keys) == ["k1", "k2"]
