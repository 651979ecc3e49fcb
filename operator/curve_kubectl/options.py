"""The options that commands share. As with kubectl, those that choose the cluster may appear anywhere."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from curve_kubectl.client import Kubectl
from curve_storage.cli.output import Format
from curve_storage.errors import InvalidArgument

OPTIONS = {
    (
        "--namespace",
        "-n",
    ): "For explain, bench, migrate, protection and restore, the PVC's namespace. Otherwise, Curve's.",
    ("--curve-namespace",): "Curve's namespace. Default: that of the only CurveCluster, or else curve-system.",
    ("--context",): "The kubeconfig context.",
    ("--kubeconfig",): "The kubeconfig file.",
    ("--as",): "The user to impersonate.",
    ("--on-node",): "Run a `curve` command in this node's volume host, instead of the CSI controller.",
}
_CLAIM_COMMANDS = ("explain", "bench", "migrate", "protection", "restore")
OutputOption = Annotated[Format, typer.Option("--output", "-o", help="Output format.", case_sensitive=False)]


@dataclass(frozen=True)
class Invocation:
    """A parsed command line of the plugin.

    `arguments` are the words that remain after removing the global options, such as `--context`.
    """

    kubectl: Kubectl
    node: str
    arguments: list[str]


def parse(words: Sequence[str]) -> Invocation:
    """Separate the global options, such as `--context`, from the rest of a command line.

    Raises InvalidArgument if an option has no value.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for flags in OPTIONS:
        parser.add_argument(*flags, default="")
    end = words.index("--") if "--" in words else len(words)
    try:
        given, rest = parser.parse_known_args(words[:end])
    except argparse.ArgumentError as error:
        raise InvalidArgument(str(error), todo="See `kubectl curve --help`") from None
    options = [f"--{name}={value}" for name in ("context", "kubeconfig", "as") if (value := getattr(given, name))]
    is_about_claim = bool(rest) and rest[0] in _CLAIM_COMMANDS
    namespace = given.curve_namespace or ("" if is_about_claim else given.namespace)
    return Invocation(Kubectl(options, namespace, given.namespace), given.on_node, [*rest, *words[end:]])
