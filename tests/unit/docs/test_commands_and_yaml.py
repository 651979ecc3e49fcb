"""Generated pages are current, and the commands and YAML examples in the documentation are valid."""

import argparse
import importlib
import importlib.util
import re
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import typer
import yaml

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kubectl import main as plugin
from curve_kubectl import options as plugin_options
from curve_storage.cli import main as cli
from curve_storage.startup import config
from testkit.docs import documents
from testkit.docs.documents import PAGES, ROOT, Command
from testkit.installation.helm_values import merged

GENERATOR = ROOT / "docs" / "generate.py"
CRD = ROOT / "crds" / "operator.curve.io_curveclusters.yaml"

CURVE = typer.main.get_command(cli.app)
PLUGIN: Any = typer.main.get_command(plugin.app)
COMMANDS = documents.all_commands()
BLOCKS = [block for page in PAGES for block in documents.blocks(page)]
LANGUAGES = {"sh", "yaml", "mermaid", "python", "text"}
# Programs of the system that the pages may call.
SYSTEM = {
    ".", "base64", "blockdev", "cat", "cp", "chown", "dd", "df", "docker", "e2fsck", "echo", "export", "fuser", "grep",
    "git", "head", "install", "mkdir", "mkfs.ext4", "mount", "pre-commit", "printf", "resize2fs", "sha256sum",
    "systemctl", "umask", "umount", "useradd", "pipx", "curl", "jq", "date", "velero", "xargs", "cosign", "tar",
    "tail", "tee",
}  # fmt: skip


def of(program: str) -> list[Command]:
    return [command for command in COMMANDS if command.words[0] == program]


def generator() -> Any:
    spec = importlib.util.spec_from_file_location("docs_generate", GENERATOR)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# ---- generated pages


def test_generated_files_are_current() -> None:
    outdated = [path for path, text in generator().files().items() if (ROOT / path).read_text() != text]
    assert not outdated, "run `make docs`"


def test_config_keys_do_not_collide_with_other_environment_variables() -> None:
    """`CURVE_<KEY>` overrides a key: a setting named `cache` would pick up the Makefile's `CURVE_CACHE`."""
    others = ("CURVE_PLAYGROUND", "CURVE_CACHE", "CURVE_ETCD", "CURVE_IMAGE", "CURVE_VOLUMEHOST", "CURVE_CLIENT_CONFIG")
    others += ("CURVE_CLAIMED_USER",)
    for title, _, model, _ in generator().FILES:
        assert not [name for name in others if config._is_scalar(model, name.removeprefix("CURVE_").lower())], title


def test_every_command_is_in_the_reference() -> None:
    text = (ROOT / "docs" / "reference" / "cli.md").read_text()
    found = list(generator().commands(CURVE))
    assert len(found) > 25
    for path, _ in found:
        assert f"### `curve {' '.join(path)}" in text


# ---- commands


def test_commands_are_extracted_from_the_pages() -> None:
    """Without this check, the parametrized tests below would pass if no commands were extracted."""
    assert len(of("curve")) > 40 and len(of("kubectl")) > 30 and len(of("helm")) > 8 and len(of("make")) > 15
    assert {block.language for block in BLOCKS} <= LANGUAGES


def test_pages_call_only_known_programs() -> None:
    known = SYSTEM | {"curve", "kubectl", "helm", "make", "python", "python3", "pytest", "/opt/curve/bin/pip"}
    known |= {str(script.relative_to(ROOT)) for script in ROOT.glob("e2e/**/*.sh")}
    unknown = [str(command) for command in COMMANDS if command.words[0] not in known]
    assert not unknown


def check_curve(words: tuple[str, ...], program: Any = CURVE) -> None:
    """Parse a `curve` command line, raising typer's usage error if it is invalid."""
    context = program.make_context("curve", list(words), resilient_parsing=False)
    while hasattr(context.command, "commands"):
        rest = [*context._protected_args, *context.args]
        name, command, rest = context.command.resolve_command(context, rest)
        context = command.make_context(name, rest, parent=context)


@pytest.mark.parametrize("command", [c for c in of("curve") if not c.mention], ids=str)
def test_curve_commands_parse(command: Command) -> None:
    check_curve(command.words[1:])


@pytest.mark.parametrize("command", [c for c in of("curve") if c.mention], ids=str)
def test_curve_commands_in_the_text_exist(command: Command) -> None:
    check_mention(list(command.words[1:]))


def check_mention(words: list[str]) -> None:
    """Check the names of a `curve` command and its options. The text may omit required arguments."""
    node: Any = CURVE
    while words and hasattr(node, "commands") and not words[0].startswith("-"):
        node = node.commands[words.pop(0)]
    options = {option for parameter in node.params for option in (*parameter.opts, *parameter.secondary_opts)}
    assert {word for word in words if word.startswith("-")} <= {"-", "--help", *options}


@pytest.mark.parametrize(
    "words",
    [("volume", "snapshot", "/a"), ("volume", "create", "/a"), ("status", "--colour"), ("metadata", "accept", "x")],
)
def test_invalid_curve_commands_are_rejected(words: tuple[str, ...]) -> None:
    with pytest.raises(Exception) as caught:  # typer brings its own copy of click's exceptions
        check_curve(words)
    assert (
        "Usage" in type(caught.value).__name__
        or "Option" in type(caught.value).__name__
        or hasattr(caught.value, "exit_code")
    )


def make_targets() -> set[str]:
    return set(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.M))


@pytest.mark.parametrize("command", of("make"), ids=str)
def test_make_targets_exist(command: Command) -> None:
    variables = [word.partition("=")[0] for word in command.words[1:] if "=" in word]
    assert {word for word in command.words[1:] if "=" not in word} <= make_targets()
    assert all(f"$({name}" in (ROOT / "Makefile").read_text() for name in variables)


class Parsed(Exception):
    """Raised to stop a program after it has parsed its arguments."""


def check_main(name: str, arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a program's `main` until it has parsed its arguments."""
    module = importlib.import_module(name)
    if hasattr(module, "__path__"):
        module = importlib.import_module(f"{name}.__main__")
    parse = argparse.ArgumentParser.parse_args

    def parse_and_stop(self: argparse.ArgumentParser, *given: Any, **more: Any) -> None:
        parse(self, *given, **more)
        raise Parsed

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    monkeypatch.setattr("sys.argv", [name, *arguments])
    with pytest.raises(Parsed):
        module.main()


@pytest.mark.parametrize("arguments", [["--no-such-option"], ["--jobs"]], ids=str)
def test_invalid_python_module_arguments_are_rejected(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SystemExit):
        check_main("bench.block", arguments, monkeypatch)


@pytest.mark.parametrize("command", [c for c in of("python") if c.words[1] == "-m"], ids=str)
def test_documented_python_module_arguments_parse(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    if command.words[2] in ("e2e.chaos", "e2e.lifecycle"):
        importlib.import_module(f"{command.words[2]}.cli").parser().parse_args(list(command.words[3:]))
        return
    if command.words[2] == "e2e.smoke":
        check_main("e2e.smoke.cli", list(command.words[3:]), monkeypatch)
        return
    if command.words[2].startswith(("bench.", "tests.", "e2e.migration")):
        check_main(command.words[2], list(command.words[3:]), monkeypatch)
        return
    assert command.words[2] == "e2e.testcluster", "say here how to check another module"
    from e2e.testcluster import app

    program: Any = typer.main.get_command(app)
    arguments = list(command.words[3:])
    assert arguments[0] in program.commands
    if arguments[0] == "kubectl":
        check_kubectl(tuple(arguments))
        return
    context = program.commands[arguments[0]].make_context(arguments[0], arguments[1:])
    if arguments[0] == "node":
        assert context.params["action"] in program.commands["node"].params[0].help


@pytest.mark.parametrize("command", of("pytest"), ids=str)
def test_named_tests_exist(command: Command) -> None:
    path = ROOT / command.words[1]
    assert path.exists()
    if "-k" in command.words:
        assert command.words[command.words.index("-k") + 1] in path.read_text()


def test_test_files_named_in_the_text_exist() -> None:
    for page in PAGES:
        for name in re.findall(
            r"`((?:tests|testkit|e2e|bench|charts|docs|storage_daemon|operator|csi)/[\w/.-]+)`", page.read_text()
        ):
            assert (ROOT / name).exists(), f"{page.name}: {name}"


def test_modules_named_in_the_text_exist() -> None:
    sources = {"curve_storage": "storage_daemon", "curve_operator": "operator", "curve_csi": "csi"}
    named = {
        name for page in PAGES for name in re.findall(r"`(curve_(?:storage|operator|csi)\.[\w.]+)`", page.read_text())
    }
    paths = {name: ROOT / sources[name.partition(".")[0]] / name.replace(".", "/") for name in named}
    assert len(named) > 30
    assert not [name for name, path in paths.items() if not (path.is_dir() or path.with_suffix(".py").is_file())]


@pytest.mark.parametrize("source", ["storage_daemon/curve_storage", "operator/curve_operator", "csi/curve_csi"])
def test_code_map_lists_exactly_the_top_level_packages(source: str) -> None:
    package = ROOT / source
    code_map = documents.blocks(ROOT / "docs" / "development" / "code-map.md")
    (tree,) = [block.text for block in code_map if block.text.startswith(f"{package.name}/\n")]
    packages = {path.parent.name for path in package.glob("*/__init__.py")}
    assert set(re.findall(r"^  (\w+)/", tree, re.M)) == packages


# ---- kubectl and helm


def chart_objects() -> dict[str, set[str]]:
    """Return the names, by kind, of the objects that the charts, the operator and the examples create by default."""
    found: dict[str, set[str]] = {}
    for template in ROOT.glob("charts/*/templates/**/*.yaml"):
        text = template.read_text()
        for kind, name in re.findall(r"^kind: (\w+)\nmetadata:\n  name: ([\w-]+)$", text, re.M):
            found.setdefault(kind.lower(), set()).add(name)
    found["deploy"] = found["deployment"]
    found["ds"] = found["daemonset"]
    found["statefulset"] = {"curve-mds"}
    for example in ROOT.glob("examples/**/*.yaml"):
        for kind, name in re.findall(
            r"^kind: (Service|StatefulSet)\nmetadata:\n  name: (.+)$", example.read_text(), re.M
        ):
            found[kind.lower()].add(name)
    return found


PROGRAMS_IN_PODS = {"curve", "curve-csi", "cat", "cp", "dd", "df", "mariadb", "patronictl", "psql", "python3", "sh"}
VERBS = {
    "get", "describe", "logs", "wait", "exec", "annotate", "label", "create", "delete", "drain", "uncordon", "taint",
    "apply", "edit", "explain", "patch", "replace", "rollout", "scale",
}  # fmt: skip


def kubectl_arguments(words: tuple[str, ...]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="kubectl", exit_on_error=False)
    parser.add_argument("-n", "--namespace")
    parser.add_argument("-A", action="store_true")
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--force", action="store_true")
    formats = ["name", "wide", "yaml", "json", "jsonpath"]
    parser.add_argument("-o", "--output", type=lambda text: text.partition("=")[0], choices=formats)
    parser.add_argument("--dry-run", choices=["client", "server"])
    parser.add_argument("-l", "--selector")
    parser.add_argument("--show-labels", action="store_true")
    parser.add_argument("-c", "--container")
    for flag in ("--stdin", "--watch", "--ignore-daemonsets", "--delete-emptydir-data", "--overwrite", "--follow"):
        parser.add_argument(flag, action="store_true")
    for option in (
        "--audience",
        "--cascade",
        "--context",
        "--replicas",
        "--field-selector",
        "--from",
        "--for",
        "--timeout",
        "--wait",
        "--tail",
        "-f",
        "--clusterrole",
        "--group",
        "--from-file",
        "--from-literal",
        "--patch",
        "--patch-file",
        "--type",
    ):
        parser.add_argument(option)
    parser.add_argument("verb", choices=sorted(VERBS))
    parser.add_argument("rest", nargs="*")
    found, unknown = parser.parse_known_intermixed_args(words)
    assert not unknown, unknown
    return found


def check_kubectl(words: tuple[str, ...]) -> None:
    rest: tuple[str, ...] = ()
    if "--" in words:
        words, rest = words[: words.index("--")], words[words.index("--") + 1 :]
    options = kubectl_arguments(words[1:])
    if rest:
        assert options.verb == "exec" and rest[0] in PROGRAMS_IN_PODS
        if rest[0] == "curve":
            check_curve(rest[1:])
    for file in filter(None, (options.f, options.patch_file)):
        # The reader generates these.
        assert (ROOT / file).is_file() or file in ("rbac.yaml", "-")
    objects = chart_objects()
    for word in options.rest:
        kind, slash, name = word.partition("/")
        if slash and kind in objects:
            assert name in objects[kind], f"no {kind} {name} in the charts"
    if options.container:
        manifests = [*ROOT.glob("charts/curve/templates/csi/*"), *ROOT.glob("examples/*.yaml")]
        charts = "".join(path.read_text() for path in manifests)
        assert f"name: {options.container}" in charts or f'"{options.container}"' in charts
    annotations = [word for word in options.rest if "operator.curve.io/" in word]
    names = (ROOT / "operator" / "curve_operator" / "names.py").read_text()
    for word in annotations:
        assert "/" + re.split("[=:]", word.split("/")[1])[0].rstrip("-") in names


@pytest.mark.parametrize("command", of("kubectl"), ids=str)
def test_kubectl_commands_parse_and_name_existing_objects(command: Command) -> None:
    if command.words[1:2] != ("curve",):
        check_kubectl(command.words)
        return
    invocation = plugin_options.parse(command.words[2:])
    forwarded = plugin.find_forwarded(invocation)
    if forwarded and command.mention:
        check_mention(forwarded)
    elif forwarded:
        check_curve(tuple(forwarded))
    elif len(invocation.arguments) > 1 or not command.mention:
        check_curve(tuple(invocation.arguments), PLUGIN)


def deep(values: dict[str, Any], key: str) -> bool:
    node: Any = values
    for part in key.split("."):
        if not isinstance(node, dict) or part not in node:
            return False
        node = node[part]
    return True


def chart_values(chart: Path) -> dict[str, Any]:
    found: dict[str, Any] = yaml.load((chart / "values.yaml").read_text(), yaml.CSafeLoader)
    return found


@pytest.mark.parametrize("command", of("helm"), ids=str)
def test_helm_commands_parse_and_set_existing_values(command: Command) -> None:
    words = [word for word in command.words[1:] if word]
    if words in (["template"], ["test"], ["upgrade"], ["rollback"], ["uninstall"]):
        return
    if words[:2] == ["get", "values"]:
        assert (ROOT / "charts" / words[2] / "Chart.yaml").exists()
        return
    if words[0] == "pull":
        assert (ROOT / "charts" / words[1].rpartition("/")[2] / "Chart.yaml").exists() and words[2] == "--version"
        return
    if words[0] == "show":
        assert (ROOT / words[2] / "Chart.yaml").exists()
        return
    parser = argparse.ArgumentParser(exit_on_error=False)
    parser.add_argument("verb", choices=["install", "upgrade", "rollback", "template", "test", "uninstall"])
    parser.add_argument("release")
    parser.add_argument("chart", nargs="?")
    parser.add_argument("-n", dest="namespace", required=True)
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("--values", action="append", default=[])
    parser.add_argument("--timeout")
    parser.add_argument("-s")
    for flag in ("--install", "--create-namespace", "--reset-then-reuse-values", "--skip-crds", "--ignore-not-found"):
        parser.add_argument(flag, action="store_true")
    options = parser.parse_args(words)
    if options.verb not in ("install", "template", "upgrade"):
        installed = {other.words[2] for other in of("helm") if other.words[1] == "install"}
        assert options.release in installed or (ROOT / "charts" / options.release / "Chart.yaml").exists()
        return
    assert all((ROOT / file).is_file() for file in options.values if "/" in file)
    assert not options.s or (ROOT / options.chart / options.s).is_file()
    values = chart_values(ROOT / options.chart)
    for setting in options.set:
        # The user chooses the keys of these maps.
        key = re.sub(r"^(fromSnapshot|parameters)\..*", r"\1", setting.partition("=")[0])
        assert deep(values, key), f"{options.chart} has no value {setting}"


# Values that the text names, without the rest of their context.
@pytest.mark.parametrize(
    "key",
    [
        "csi.keeper.image", "csi.volumehost.config", "metrics.podMonitor.enabled", "cluster.storageClasses",
        "imagePullSecrets", "imageRegistry",
    ],
)  # fmt: skip
def test_values_named_in_the_text_exist(key: str) -> None:
    assert deep(chart_values(ROOT / "charts" / "curve"), key)
    assert any(f"`{key}" in page.read_text() or f"{key}`" in page.read_text() for page in PAGES)


# ---- YAML


def yaml_blocks() -> list[documents.Block]:
    return [block for block in BLOCKS if block.language == "yaml"]


def closed(schema: Any) -> Any:
    """Return a copy of the schema that rejects unknown fields, like the API server's strict validation."""
    if isinstance(schema, list):
        return [closed(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    result = {key: closed(value) for key, value in schema.items()}
    if "properties" in result and not result.get("x-kubernetes-preserve-unknown-fields"):
        result.setdefault("additionalProperties", False)
    return result


def cluster_schema(crd: Path = CRD) -> dict[str, Any]:
    found = yaml.safe_load(crd.read_text())["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    result: dict[str, Any] = closed(found)
    result["properties"]["metadata"] = {"type": "object"}
    return result


def test_documented_resources_match_the_crd_schemas() -> None:
    from curve_operator.controllers.cluster.parse_spec import parse_cluster

    count = 0
    for block in yaml_blocks():
        for document in yaml.safe_load_all(block.text):
            if document.get("kind") == "CurveFilesystem":
                jsonschema.validate(document, cluster_schema(CRD.with_name("operator.curve.io_curvefilesystems.yaml")))
            if document.get("kind") != "CurveCluster":
                continue
            jsonschema.validate(document, cluster_schema())
            resource = {**document, "metadata": {**document["metadata"], "uid": "0"}}
            assert not parse_cluster(from_manifest(CurveCluster, resource), default_image="curve:0").problems, (
                block.where
            )
            count += 1
    assert count >= 1


def test_cluster_schema_rejects_unknown_fields() -> None:
    wrong = {
        "apiVersion": "operator.curve.io/v1",
        "kind": "CurveCluster",
        "metadata": {"name": "a"},
        "spec": {"storage": {"useEveryNode": True}},
    }
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(wrong, cluster_schema())


def test_documented_chart_values_match_the_chart_schemas() -> None:
    import json

    from curve_operator.controllers.cluster.parse_spec import parse_cluster

    def validator(chart: Path) -> jsonschema.Draft7Validator:
        # `jsonschema.validate` would also check the large schema itself for every block.
        return jsonschema.Draft7Validator(json.loads((chart / "values.schema.json").read_text()))

    count = 0
    for block in yaml_blocks():
        named = re.match(r"# values of ([\w-]+)\n", block.text)
        if named is None:
            continue
        chart = ROOT / "charts" / named.group(1)
        values = merged(chart_values(chart), yaml.safe_load(block.text))
        validator(chart).validate(values)
        if chart.name != "curve":
            continue
        values = values["cluster"]
        storage = values["spec"]["storage"]
        # The template supplies these defaults.
        if not storage.keys() & {"nodeSelector", "nodes", "volumeClaimSets"}:
            storage["nodeSelector"] = {}
        if storage.get("directories") == [] and not storage.keys() & {"devices", "volumeClaimSets"}:
            storage["directories"] = [{"percentage": 50}]
        resource = {"metadata": {"name": "curve", "namespace": "curve-system", "uid": "0"}, "spec": values["spec"]}
        jsonschema.Draft7Validator(cluster_schema()).validate({"spec": values["spec"]})
        assert not parse_cluster(from_manifest(CurveCluster, resource), default_image="curve:0").problems, block.where
        count += 1
    assert count >= 2


def test_every_yaml_block_is_one_of_the_checked_kinds() -> None:
    for block in yaml_blocks():
        for document in yaml.safe_load_all(block.text):
            known = document.get("kind") in ("CurveCluster", "CurveFilesystem", "PersistentVolumeClaim", "StorageClass")
            assert known or block.text.startswith("# values of "), block.where


def test_storage_class_parameters_are_documented() -> None:
    from curve_csi.block.parameters import KNOWN

    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs" / "reference" / "storage-classes.md").read_text(), re.M)
    named = {name for row in rows for name in re.findall(r"`([\w./-]+)`", row)}
    assert {"fsType", "mkfsOptions", "onDelete", "pool", "accessibility", "owner"} <= named & set(KNOWN)
