"""Write the CRDs and `values.schema.json` of the chart `curve`. A test fails if they are out of date.

The schema of `cluster.spec` is that of the resource, so Helm rejects a misspelled field at installation.
"""

import json
from pathlib import Path
from typing import Any

from curve_operator import names
from curve_operator.api import crd, kinds
from curve_operator.api.cluster_spec import ClusterSpec
from curve_operator.api.filesystem import FilesystemSpec
from curve_operator.api.openapi import structural

Schema = dict[str, Any]


def _closed(*required: str, **properties: Schema) -> Schema:
    """Return the schema of an object that has only `properties`, of which those named in `required` must be set."""
    closed: Schema = {"type": "object", "properties": properties, "additionalProperties": False}
    return {**closed, "required": list(required)} if required else closed


def _switch(*required: str, **properties: Schema) -> Schema:
    """Like `_closed`, with the property `enabled`. It is required, because null would otherwise mean false."""
    return _closed("enabled", *required, enabled=BOOLEAN, **properties)


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _integer(minimum: int, maximum: int) -> Schema:
    return {"type": "integer", "minimum": minimum, "maximum": maximum}


def _matching(pattern: str) -> Schema:
    return {"type": "string", "pattern": f"^{pattern}$"}


def _one_of(*words: str) -> Schema:
    return {"enum": list(words)}


BOOLEAN: Schema = {"type": "boolean"}
OBJECT: Schema = {"type": "object"}
STRING: Schema = {"type": "string"}
NOT_EMPTY: Schema = {"type": "string", "minLength": 1}
STRING_MAP: Schema = {"type": "object", "additionalProperties": STRING}
NAME: Schema = {**_matching("[a-z]([a-z0-9-]*[a-z0-9])?"), "maxLength": names.MAX_CLUSTER_NAME}
FRACTION: Schema = {"type": "number", "minimum": 0, "maximum": 1}
PEERS = _list({"type": "object", "minProperties": 1})
PORT = _integer(1, 65535)
AUTOMATIC = _one_of("auto", "always", "never")
LOG_LEVEL = _one_of("debug", "info", "warning", "error")
PULL_POLICY = _one_of("Always", "IfNotPresent", "Never")

# These are groups of properties that several objects have.
IMAGE = {"registry": STRING, "repository": NOT_EMPTY, "digest": _matching("(sha256:[0-9a-f]{64})?")}
POD = {
    "resources": OBJECT,
    "nodeSelector": STRING_MAP,
    "tolerations": _list(OBJECT),
    "affinity": OBJECT,
    "priorityClassName": STRING,
    "podAnnotations": STRING_MAP,
}
EXTRAS = dict.fromkeys(("extraEnv", "extraVolumes", "extraVolumeMounts"), _list(OBJECT))
SIDECAR = {
    "image": _closed("repository", "tag", **IMAGE, tag=NOT_EMPTY),
    "extraArgs": _list(STRING),
    "resources": OBJECT,
}
CLASS = {
    "default": BOOLEAN,
    "reclaimPolicy": _one_of("Delete", "Retain"),
    "volumeBindingMode": _one_of("Immediate", "WaitForFirstConsumer"),
    "allowVolumeExpansion": BOOLEAN,
    "mountOptions": _list(STRING),
    "parameters": STRING_MAP,
}


def render_values_schema() -> str:
    values = _closed(
        image=_closed(**IMAGE, tag=STRING, pullPolicy=PULL_POLICY, architecture=STRING),
        imageRegistry=STRING,
        imagePullSecrets=_list(_closed("name", name=STRING)),
        deletionProtection=_switch(),
        priorityClassQuota=AUTOMATIC,
        networkPolicy=_switch(
            operatorNamespace=STRING,
            **dict.fromkeys(("clientsFrom", "restFrom", "dashboardFrom", "metricsFrom"), PEERS),
        ),
        metrics=_metrics(),
        operator=_operator(),
        cluster=_cluster(),
        csi=_csi(),
        # The chart does not read these two, but a parent chart passes them down.
        **{"enabled": BOOLEAN, "global": OBJECT},
    )
    header = {"$schema": "http://json-schema.org/draft-07/schema#", "title": "Values of the curve chart"}
    return json.dumps({**header, **values}, indent=2) + "\n"


def _metrics() -> Schema:
    duration = _matching("([0-9]+[smhdw])+")
    override = _closed(enabled=BOOLEAN, labels=STRING_MAP, annotations=STRING_MAP, expr=STRING, **{"for": duration})
    return _closed(
        podMonitor=_switch(labels=STRING_MAP, interval=STRING),
        prometheusRule=_switch(
            labels=STRING_MAP, runbookUrl=STRING, overrides={**OBJECT, "additionalProperties": override}
        ),
        grafanaDashboards=_switch(labels=STRING_MAP, annotations=STRING_MAP),
    )


def _operator() -> Schema:
    return _switch(
        upgradeCrds=BOOLEAN,
        replicas=_integer(1, 5),
        watchNamespaces=_list({**_matching(r"(\*|[a-z0-9]([a-z0-9-]*[a-z0-9])?)"), "maxLength": 63}),
        logLevel=LOG_LEVEL,
        httpPort=PORT,
        snapshotSchedules=_switch(),
        **POD,
        **EXTRAS,
        podLabels=STRING_MAP,
        serviceAccount=_closed(create=BOOLEAN, name=STRING, annotations=STRING_MAP),
        rbac=_closed(create=BOOLEAN),
    )


def _cluster() -> Schema:
    return _switch(
        "name",
        "spec",
        name=NAME,
        allowBootDisks=BOOLEAN,
        spec=_strict(structural(ClusterSpec)),
        labels=STRING_MAP,
        annotations=STRING_MAP,
        storageClasses=_list(_closed("name", name=NOT_EMPTY, **CLASS, allowedTopologies=_list(OBJECT))),
        xfsClass=_switch(),
        filesystem=_switch(
            name=NAME,
            spec=_strict(structural(FilesystemSpec)),
            storageClass=_switch(name=STRING, **CLASS),
        ),
        dashboardIngress=_closed(host=STRING, tlsSecretName=STRING, className=STRING, annotations=STRING_MAP),
    )


def _csi() -> Schema:
    # The templates put these paths into YAML without quotes.
    directory = _matching("(/[A-Za-z0-9_.@+-]+)+")
    strategy = _closed(type=_one_of("RollingUpdate", "OnDelete"), rollingUpdate=OBJECT)
    return _switch(
        drivers=_closed(block=BOOLEAN, fs=BOOLEAN),
        driverName={**_matching("[a-z0-9]([a-z0-9.-]*[a-z0-9])?"), "maxLength": 63},
        kubeletDir=directory,
        otherKubeletDirs={**_list(directory), "uniqueItems": True},
        dataDir=_matching("(/.*[^/])?"),
        logLevel=LOG_LEVEL,
        localVolumes=BOOLEAN,
        csiDriver=_closed(fsGroupPolicy=_one_of("File", "None", "ReadWriteOnceWithFSType")),
        nodeLoss=_switch(afterSeconds=_integer(20, 86400)),
        controller=_closed(
            **POD, **EXTRAS, replicas=_integer(1, 5), httpPort=PORT, serviceAccountAnnotations=STRING_MAP
        ),
        sidecars=_closed(
            **dict.fromkeys(("provisioner", "attacher", "resizer", "snapshotter"), _closed(**SIDECAR)),
            pullPolicy=PULL_POLICY,
            timeout=_matching("[0-9]+(s|m)"),
            logLevel=_integer(0, 10),
        ),
        snapshots=_switch(
            classes=_switch(prefix=STRING, minimumDays=_integer(0, 36500)),
            controller=_closed(install=AUTOMATIC, replicas={"type": "integer", "minimum": 1}, **SIDECAR),
            metadata=_switch("tlsSecret", "caCert", tlsSecret=STRING, caCert=STRING, clientsFrom=PEERS, **SIDECAR),
        ),
        node=_closed(
            **POD,
            httpPort=PORT,
            updateStrategy=strategy,
            maxVolumes=_integer(0, 10000),
            trimIntervalHours=_integer(0, 8760),
        ),
        volumehost=_closed(
            **POD,
            **EXTRAS,
            httpPort=PORT,
            updateStrategy=strategy,
            serviceAccountAnnotations=STRING_MAP,
            serviceAccountName=STRING,
            fileCache=_closed(
                size={**_matching(r"[0-9]+(\.[0-9]+)?([KMGTP]i?)?"), "type": ["string", "integer"], "minimum": 0},
                free=FRACTION,
                keep={"type": "number", "minimum": 0},
            ),
            writeBehind=BOOLEAN,
            expectedVolumes=_integer(0, 1000),
            config=OBJECT,
        ),
        keeper=_closed(**POD, image=STRING),
        serviceAccount=_closed(create=BOOLEAN),
        rbac=_closed(create=BOOLEAN),
    )


def _strict(node: Any) -> Any:
    """Convert a CRD schema to plain JSON Schema that rejects unknown fields and has no Kubernetes extensions."""
    if isinstance(node, list):
        return [_strict(item) for item in node]
    if not isinstance(node, dict):
        return node
    result = {key: _strict(value) for key, value in node.items() if not key.startswith("x-kubernetes-")}
    if "properties" in node and isinstance(node["properties"], dict) and node.get("type") == "object":
        result["properties"] = {name: _strict(child) for name, child in node["properties"].items()}
        result["additionalProperties"] = False
    return result


def files() -> dict[Path, str]:
    """Return the content of every generated file, by its path in the repository."""
    found = {Path("charts/curve/values.schema.json"): render_values_schema()}
    for resource in kinds.ALL:
        text = crd.render(resource)
        for directory in ("crds", "charts/curve/crds"):
            found[Path(directory) / f"{names.GROUP}_{resource.plural}.yaml"] = text
    return found


if __name__ == "__main__":
    for path, content in files().items():
        path.write_text(content)
        print(path)
