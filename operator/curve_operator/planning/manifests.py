"""Build Kubernetes manifests from a cluster's settings and the YAML templates."""

import copy
import hashlib
import json
import re
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import jinja2
import yaml
from markupsafe import Markup

from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.model import daemon_config
from curve_operator.model.settings import ClusterSettings, PodOptions
from curve_storage.errors import InvalidArgument
from curve_storage.startup import tls_mode

# Use the C parser if available. It is ten times faster, which matters with hundreds of disks.
_LOADER: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

_PLAIN_WORD = re.compile(r"[A-Za-z0-9/][A-Za-z0-9_./-]*")

OWNER_FILE = "owner.json"
"""The file that tells `disk_setup` to which cluster a disk belongs."""
_AS_ROOT: Manifest = {"runAsUser": 0, "runAsGroup": 0}
DEVICE_SECURITY_CONTEXT: Manifest = {**_AS_ROOT, "privileged": True}
"""The securityContext of a container that mounts or wipes a device."""
DATA_SECURITY_CONTEXT: Manifest = {
    **_AS_ROOT,
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"], "add": ["DAC_OVERRIDE", "FOWNER"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
"""The securityContext of a container that must access a directory regardless of who owns it."""
HOST_PATH_SECURITY_CONTEXT: Manifest = {**DATA_SECURITY_CONTEXT, "seLinuxOptions": {"type": "spc_t"}}
"""The same for a host directory, to which SELinux denies other container types access."""
TOLERATION_SECONDS = 30
"""Seconds before a pod that can run on any node is evicted from a failed one."""
_NODE_FAILURE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
MAX_CACHED_MANIFESTS = 10_000
_rendered: OrderedDict[bytes, str] = OrderedDict()
"""An LRU cache of rendered templates as JSON.

Every reconcile renders the same manifests, and parsing YAML would take most of its time.
"""


def _require_plain(value: object) -> object:
    """Return a value that a template inserts. Raises InvalidArgument if it could change the structure of the YAML.

    `tojson` and macros return Markup, which is safe. Any other value must be a single word.
    """
    if not isinstance(value, Markup) and not _PLAIN_WORD.fullmatch(str(value)):
        raise InvalidArgument(f"cannot use {value!r} as a name in a manifest", todo="Use letters, digits and dashes")
    return value


def _avoid_compromised_nodes(pod_affinity: dict[str, Any]) -> dict[str, Any]:
    """Return an affinity that also excludes the nodes that are labeled as compromised, whatever the pod tolerates."""
    result = copy.deepcopy(pod_affinity)
    required = result.setdefault("nodeAffinity", {}).setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
    is_trusted = {"key": names.LABEL_COMPROMISED, "operator": "DoesNotExist"}
    # A node must match any one term, so each gets the condition.
    required["nodeSelectorTerms"] = [
        {**term, "matchExpressions": [*term.get("matchExpressions", []), is_trusted]}
        for term in required.get("nodeSelectorTerms", [{}])
    ]
    return result


@cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("curve_operator", "templates"),
        undefined=jinja2.StrictUndefined,
        # The output is YAML, so nothing is ever escaped as HTML. This setting marks the output of macros as Markup.
        autoescape=True,
        finalize=_require_plain,
        trim_blocks=False,
    )
    environment.filters["avoid_compromised_nodes"] = _avoid_compromised_nodes
    return environment


def render(settings: ClusterSettings, template: str, **values: Any) -> Manifest:
    """Render a template to a finished manifest. `values` must be plain data, because their repr is the cache key."""
    values |= {"pull_policy": settings.pull_policy, "pull_secrets": [{"name": name} for name in settings.pull_secrets]}
    key = hashlib.sha256(repr((template, values)).encode()).digest()
    text = _rendered.pop(key, None)
    if text is None:
        text = json.dumps(yaml.load(_environment().get_template(template).render(**values), Loader=_LOADER))
    _rendered[key] = text
    if len(_rendered) > MAX_CACHED_MANIFESTS:
        _rendered.popitem(last=False)
    return complete(settings, json.loads(text))


def complete(settings: ClusterSettings, manifest: Manifest) -> Manifest:
    """Add the namespace, the ownership metadata and the pod template's hash to a manifest.

    Only Jobs get an owner reference. For daemons and Secrets, a foreground deletion of the cluster would let the
    garbage collector delete them despite the finalizer. The controllers' `deletion` modules remove them instead.

    `planning.rollout` compares the hash to tell whether applying the manifest would restart pods.
    """
    metadata = manifest["metadata"]
    metadata["namespace"] = settings.namespace
    if manifest["kind"] == "Job":
        owner = {"apiVersion": names.API, "kind": names.KIND}
        metadata["ownerReferences"] = [{**owner, "name": settings.name, "uid": settings.uid}]
    else:
        metadata["annotations"] = {**(metadata.get("annotations") or {}), **names.ARGOCD_ANNOTATIONS}
    template = manifest.get("spec", {}).get("template")
    if template:
        encoded = json.dumps(template, sort_keys=True).encode()
        metadata.setdefault("annotations", {})[names.ANNOTATION_TEMPLATE] = hashlib.sha256(encoded).hexdigest()[:16]
    return manifest


def service(settings: ClusterSettings, component: str, ports: dict[str, int]) -> Manifest:
    labels = names.labels(settings.name, component)
    return render(
        settings,
        "service.yaml.j2",
        name=f"{settings.name}-{component}",
        labels=labels,
        selector=labels,
        ports=[{"name": name, "port": port} for name, port in ports.items()],
    )


def disruption_budget(
    settings: ClusterSettings,
    component: str,
    max_unavailable: int = 1,
    exempt: Sequence[str] = (),
    covered: Sequence[str] = (),
    *,
    local: bool = False,
) -> Manifest:
    """Return a PodDisruptionBudget that is named after `component`.

    Args:
        covered: The components whose daemons it selects. Without any, it selects all pods of `component`, and `exempt`
            and `local` have no effect.
        exempt: The names of daemons of those components that it excludes.
        local: Whether it selects the daemons of local pools among them, instead of the others.
    """
    labels = names.labels(settings.name, component)
    selector = _daemon_selector(settings, covered, exempt, local=local) if covered else {"matchLabels": labels}
    name = f"{settings.name}-{component}"
    return render(settings, "disruption.yaml.j2", name=name, labels=labels, selector=selector, away=max_unavailable)


def _daemon_selector(
    settings: ClusterSettings, components: Sequence[str], exempt: Sequence[str], *, local: bool
) -> dict[str, Any]:
    """Return the label selector for the local or the other daemons of some components, except those in `exempt`."""
    # Kubernetes rejects NotIn with an empty list.
    is_not_exempt = {"operator": "NotIn", "values": list(exempt)} if exempt else {"operator": "Exists"}
    return {
        "matchLabels": names.labels(settings.name),
        "matchExpressions": [
            {"key": names.LABEL_DAEMON, **is_not_exempt},
            {"key": names.LABEL_COMPONENT, "operator": "In", "values": list(components)},
            {"key": names.LABEL_LOCAL, "operator": "Exists" if local else "DoesNotExist"},
        ],
    }


def local_disruption_budget(settings: ClusterSettings, exempt: Sequence[str]) -> Manifest:
    """Return the PodDisruptionBudget that forbids evicting a ready local chunkserver unless it is named in `exempt`."""
    budget = disruption_budget(settings, names.LOCAL_CHUNKSERVER, 0, exempt, ["chunkserver"], local=True)
    budget["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow"
    return budget


def config_map(settings: ClusterSettings, name: str, component: str, files: dict[str, str]) -> Manifest:
    return complete(
        settings,
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name, "labels": names.labels(settings.name, component)},
            "data": files,
        },
    )


def client_config_map(settings: ClusterSettings) -> Manifest:
    """Return the ConfigMap that the CSI driver and the volume host mount to find the cluster.

    It also has the TLS mode. Since that is in no daemon's own configuration, a change restarts nothing.
    """
    files = {"client.yaml": daemon_config.client_yaml(settings), tls_mode.FILE_NAME: settings.tls_mode.value}
    return config_map(settings, settings.client_config, "client", files)


def projected_sources(
    settings: ClusterSettings, config: str, file: str, component: str, *, keyring: bool = True
) -> list[dict[str, Any]]:
    """Return the sources of the projected volume at /etc/curve: configuration, keyring and certificates.

    The kubelet updates the files in place when they change.
    """
    found: list[dict[str, Any]] = [{"configMap": {"name": config, "items": [{"key": file, "path": file}]}}]
    if keyring:
        items = [{"key": "keyring.json", "path": "keyring/keyring.json"}]
        found.append({"secret": {"name": settings.keyring_secret, "items": items}})
    return [*found, *_tls_sources(settings, settings.tls_secret(component))]


def administrator_sources(settings: ClusterSettings, config: str) -> list[dict[str, Any]]:
    """Return the sources of a projected volume with the ConfigMap `config` and the administrator's certificate."""
    return [{"configMap": {"name": config}}, *_tls_sources(settings, settings.client_secret)]


def _tls_sources(settings: ClusterSettings, secret: str) -> list[dict[str, Any]]:
    """Return the sources of the directory `tls`: the certificate in `secret`, and the cluster's TLS mode."""
    files = [{"key": key, "path": f"tls/{key}"} for key in ("ca.crt", "tls.crt", "tls.key")]
    mode = [{"key": tls_mode.FILE_NAME, "path": f"tls/{tls_mode.FILE_NAME}"}]
    # A pod need not wait for the mode, because it encrypts until the file exists.
    return [
        {"secret": {"name": secret, "items": files}},
        {"configMap": {"name": settings.client_config, "items": mode, "optional": True}},
    ]


def with_quick_eviction(options: PodOptions) -> PodOptions:
    """Add tolerations with which Kubernetes evicts a pod from a failed node after only TOLERATION_SECONDS.

    Tolerations that the options already have for these taints are kept.
    """
    given = {each.get("key") for each in options.tolerations}
    short = [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS}
        for key in _NODE_FAILURE_TAINTS
        if key not in given
    ]
    return replace(options, tolerations=[*options.tolerations, *short])


def affinity(settings: ClusterSettings, component: str, options: PodOptions, *nodes: str) -> dict[str, Any]:
    """Return a pod's affinity: pinned to `nodes` if given, and preferring nodes without a pod of the same component."""
    found: dict[str, Any] = {
        "podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {
                    "weight": 100,
                    "podAffinityTerm": {
                        "topologyKey": "kubernetes.io/hostname",
                        "labelSelector": {"matchLabels": names.labels(settings.name, component)},
                    },
                }
            ]
        }
    }
    # Make a deep copy, because the terms are changed below.
    node_affinity = json.loads(json.dumps(options.node_affinity))
    pinned = [node for node in nodes if node]
    if pinned:
        required = node_affinity.setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
        terms = required.setdefault("nodeSelectorTerms", [{}])
        # A node must match any one term, so the pin is added to each of the user's terms.
        field = {"key": "metadata.name", "operator": "In", "values": pinned}
        if len(pinned) == 1:
            for term in terms:
                term.setdefault("matchFields", []).append(field)
        else:
            # `matchFields` accepts only a single value, so each node needs its own term.
            required["nodeSelectorTerms"] = [
                {**term, "matchFields": [*term.get("matchFields", []), {**field, "values": [node]}]}
                for term in terms
                for node in pinned
            ]
    if node_affinity:
        found["nodeAffinity"] = node_affinity
    return found
