"""Test that the pods of the drivers get the cluster's TLS mode."""

from curve_storage.startup.tls_mode import FILE_NAME
from tests.unit.charts.test_render import render


def test_every_pod_with_the_trust_bundle_has_the_mode_in_the_same_directory() -> None:
    pods = [each["spec"]["template"]["spec"] for each in render("csi") if each["kind"] in ("DaemonSet", "Deployment")]
    found = []
    for volume in (volume for pod in pods for volume in pod.get("volumes", ()) if "projected" in volume):
        sources = [source for each in volume["projected"]["sources"] for source in each.values()]
        files = {
            item["path"]: (each.get("name"), item.get("key")) for each in sources for item in each.get("items", ())
        }
        if "tls/ca.crt" in files:
            found.append(files.get(f"tls/{FILE_NAME}"))
    assert found == [("curve-client", FILE_NAME)] * 3
