"""Temporary pods in which the kubectl plugin inspects nodes and runs benchmarks, with the functions of `probe`."""

import inspect
import json
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kubectl import probe
from curve_kubectl.client import Kubectl
from curve_kubectl.processes import Container
from curve_operator import inventory, names
from curve_storage.errors import DeadlineExceeded, InvalidArgument
from curve_storage.untrusted import operand

_LIFETIME_SECONDS = 3600
"""The time after which a pod stops if the plugin could not delete it."""


def base_spec(kubectl: Kubectl, image: str, pull_secrets: Sequence[str]) -> dict[str, Any]:
    """Return the spec of an idle pod. Without `image`, use the installed CSI controller's image and pull secrets."""
    references = [{"name": name} for name in pull_secrets]
    if not image:
        controller = kubectl.find_controller_template()
        if controller is None:
            raise InvalidArgument(
                f"Curve is not installed in the namespace {kubectl.namespace}, so its image is unknown",
                todo="Name the Curve image with --image",
            )
        image = next(each.image for each in controller.spec.containers if each.name == "driver")
        references = references or [{"name": each.name} for each in controller.spec.image_pull_secrets]
    container = {
        "name": "probe",
        "image": image,
        "command": ["sleep", str(_LIFETIME_SECONDS)],
        # A namespace with a ResourceQuota for requests refuses pods that have none.
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
    }
    return {
        "restartPolicy": "Never",
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "imagePullSecrets": references,
        "containers": [container],
    }


@contextmanager
def create(kubectl: Kubectl, purpose: str, specs: Sequence[dict[str, Any]]) -> Iterator[list[str]]:
    """Create a pod for each spec and yield their names. Delete them afterwards, also after an error or interrupt."""
    run = f"curve-{purpose}-{secrets.token_hex(3)}"
    labels = {names.LABEL_NAME: f"curve-{purpose}", names.LABEL_INSTANCE: run}
    pods = {f"{run}-{index}": spec for index, spec in enumerate(specs)}
    attempted = []
    try:
        for name, spec in pods.items():
            # A request that fails or is interrupted may still create its pod.
            attempted.append(name)
            metadata = {"name": name, "labels": labels}
            kubectl.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        yield list(pods)
    except KeyboardInterrupt:
        # The terminal sends its signal to the proxy too, which may still appear to run. The deletion starts a new one.
        kubectl.stop_proxy()
        raise
    finally:
        for name in attempted:
            kubectl.delete(Pod, name)


def wait_until_running(kubectl: Kubectl, name: str, deadline: float) -> Pod:
    """Return the running pod. Raises DeadlineExceeded with the cause at the monotonic time `deadline`."""
    while True:
        pod = kubectl.require(Pod, name)
        if pod.status.phase == "Running":
            return pod
        if pod.status.phase == "Failed" or time.monotonic() >= deadline:
            raise _explain_wait(kubectl, pod)
        time.sleep(1)


def _explain_wait(kubectl: Kubectl, pod: Pod) -> DeadlineExceeded:
    """Return the error for a pod that has not started."""
    # The pod's own events say only that a PVC is not bound, and not why.
    for name in pod.claim_names:
        claim = kubectl.get(PersistentVolumeClaim, name)
        if claim is None or claim.status.phase == "Bound":
            continue
        events = kubectl.list_events({"involvedObject.name": name})
        failures = [each for each in events if each.type == "Warning"]
        # A provisioner that is not running reports no failure. With neither kind of event, the PVC waits for the pod.
        requests = [each for each in events if each.reason == "ExternalProvisioning"]
        if causes := failures or requests:
            return DeadlineExceeded(
                f"the pod {pod.name} did not start, because its PVC is not bound: {causes[-1].message}",
                todo="Check the StorageClass and its provisioner, or raise --timeout",
            )
    warnings = kubectl.list_events({"type": "Warning", "involvedObject.name": pod.name})
    cause = "; ".join(each.message for each in warnings) or inventory.find_problem(pod) or "no event gives a reason"
    return DeadlineExceeded(
        f"the pod {pod.name} did not start: {cause}",
        todo="Check the image, the node and the namespace's quotas, or raise --timeout",
    )


def call(kubectl: Kubectl, name: str, function: Callable[..., Any], timeout: float, **arguments: Any) -> Any:
    """Run one of the node inspection or benchmark functions of `probe` inside a pod, and return its result."""
    # The pod reads the source of `probe` from standard input. `operand` refuses text that could pass for an option.
    command = ["python3", "-", operand(function.__name__), operand(json.dumps(arguments))]
    return json.loads(
        kubectl.execute(container_of(kubectl, name), command, stdin=inspect.getsource(probe), timeout=timeout)
    )


def container_of(kubectl: Kubectl, name: str) -> Container:
    """Return the only container of a temporary pod."""
    return Container(name, "probe", kubectl.namespace)
