"""Tests for the dashboard's objects, and that the cluster does not depend on them."""

from typing import Any

import pytest
from cryptography import x509

from curve_operator.controllers.cluster.deletion import running_pods
from curve_operator.model.observed import NO_MDS
from tests.support.chart_objects import rendered
from tests.support.kube_objects import secret_value

DEPLOYMENT = ("Deployment", "demo-dashboard")
SECRET = ("Secret", "demo-dashboard-tls")


def enable(world: Any) -> set[tuple[str, str]]:
    """Enable the dashboard of a healthy cluster, and return the objects that this adds. Its pod does not start."""
    world.settle()
    world.step()
    before = set(world.objects)
    world.resource["spec"]["dashboard"] = {"enabled": True}
    world.step()
    return set(world.objects) - before


def test_disabling_the_dashboard_deletes_everything_that_enabling_it_created(world: Any) -> None:
    added = enable(world)
    assert added == {DEPLOYMENT, SECRET, ("Service", "demo-dashboard")}
    world.resource["spec"]["dashboard"]["enabled"] = False
    world.step()
    assert not added & world.objects.keys() and not world.plan().actions


def test_pod_has_only_a_viewer_certificate_unless_actions_are_enabled(world: Any) -> None:
    enable(world)
    for actions, role in ((True, "curve:administrator"), (False, "curve:viewer")):
        world.resource["spec"]["dashboard"]["actions"] = {"enabled": actions}
        world.step()
        (volume,) = world.objects[DEPLOYMENT]["spec"]["template"]["spec"]["volumes"]
        (secret,) = [each["secret"]["name"] for each in volume["projected"]["sources"] if "secret" in each]
        extensions = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", secret], "tls.crt")).extensions
        assert [each.value for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value] == [role]


def test_dashboard_that_cannot_start_is_only_noted(world: Any) -> None:
    enable(world)
    world.objects[DEPLOYMENT]["status"] = {"conditions": [{"type": "ReplicaFailure", "message": "no such account"}]}
    assert not world.step().actions
    status = world.status()
    assert (status.phase, status.health, status.waiting_for) == ("Ready", "Healthy", [])
    assert "the dashboard is not ready: no such account" in status.notes


def test_dashboard_is_created_while_no_mds_answers(world: Any) -> None:
    enable(world)
    del world.objects[DEPLOYMENT], world.objects[SECRET]
    world.mds = NO_MDS
    world.step()
    assert {DEPLOYMENT, SECRET} <= world.objects.keys()


def test_wiping_does_not_wait_for_the_pod_of_the_dashboard(world: Any) -> None:
    enable(world)
    labels = world.objects[DEPLOYMENT]["spec"]["template"]["metadata"]["labels"]
    world.pods = [{"metadata": {"name": "dashboard", "labels": labels}, "status": {"phase": "Running"}}]
    assert not running_pods(world.observed())


@pytest.mark.medium
def test_ingress_uses_tls_even_if_no_secret_is_named() -> None:
    values = {"spec": {"dashboard": {"enabled": True}}, "dashboardIngress": {"host": "curve.example.com"}}
    (ingress,) = [each for each in rendered("curve", "storage", {"cluster": values}) if each["kind"] == "Ingress"]
    assert ingress["spec"]["tls"] == [{"hosts": ["curve.example.com"], "secretName": "curve-dashboard-ingress"}]
