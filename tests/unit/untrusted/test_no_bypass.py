"""Check that no code bypasses the places that make untrusted text safe. docs/development/style.md describes them."""

import ast
import re
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from testkit.docs.documents import ROOT

pytestmark = pytest.mark.medium

PACKAGES = (
    "storage_daemon/curve_storage",
    "csi/curve_csi",
    "operator/curve_kube",
    "operator/curve_kubectl",
    "operator/curve_operator",
)
IN_PODS = ("curve_kubectl/probe.py", "curve_kubectl/migrate/copier.py")
"""Programs of the plugin that run in pods. The plugin treats their output as untrusted."""
STARTS_PROGRAM = (
    r"subprocess\.(run|Popen|call|check_\w+|get\w+)|.*create_subprocess_\w+|os\.(exec|system|popen|.*spawn).*"
)
PROGRAM_STARTERS = (
    "curve_kubectl/processes.py",
    "curve_kubectl/migrate/copier.py",
    "curve_csi/host/commands.py",
    "curve_storage/dashboard/local.py",
    "curve_operator/dashboard/recovery.py",
    "curve_kubectl/in_cluster.py",
    # The arguments of these come from Curve's own configuration.
    "curve_operator/disk_setup/",
    "curve_storage/playground/",
    "curve_storage/volumehost/",
    "curve_storage/fs/mount/moved_directories.py",
)
UNFINISHED_COMMAND = re.compile(r"(?<![\w/.-])(kubectl|curve|helm) [a-z-]((?![.,;:)] |[`\n]).)*\Z")
CHOSEN_BY_CODE = ("option", "flags", "self._context.suggest_rescue()")
"""Expressions in suggested commands that stand for options or further advice, and not for a value."""
Rule = Callable[[str, ast.AST], bool]
"""Returns whether a node of the syntax tree of a module, which is named by its path, breaks a rule."""


@cache
def read_nodes() -> list[tuple[str, ast.AST]]:
    """Return the calls, imports and f-strings of the product, each with the path of its module."""
    return [
        (str(path.relative_to((ROOT / package).parent)), node)
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if "_pb2" not in path.name
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call | ast.ImportFrom | ast.JoinedStr)
    ]


def calls(node: ast.AST, pattern: str) -> bool:
    """Return whether a node calls a function with a matching name, or imports one under a shorter name."""
    if isinstance(node, ast.ImportFrom):
        return any(re.fullmatch(pattern, f"{node.module}.{each.name}") for each in node.names)
    return isinstance(node, ast.Call) and bool(re.fullmatch(pattern, ast.unparse(node.func)))


def starts_program(module: str, node: ast.AST) -> bool:
    if isinstance(node, ast.Call) and any(each.arg == "shell" for each in node.keywords):
        return True
    return calls(node, STARTS_PROGRAM) and not module.startswith(PROGRAM_STARTERS)


def writes_unescaped(module: str, node: ast.AST) -> bool:
    if not module.startswith(("curve_storage/cli/", "curve_storage/diagnosis/", "curve_kubectl/")):
        return False
    # These print escaped text, JSON and YAML, and the help.
    if module.endswith(("cli/terminal.py", "cli/output.py", "cli/overview.py", *IN_PODS)):
        return False
    if calls(node, r"Live|Progress|Status"):
        return isinstance(node, ast.Call) and all(each.arg != "console" for each in node.keywords)
    printers = r"(rich\.)?print|Console|(typer|click)\.(s?echo|confirm|prompt)|sys\.std(out|err)\.write"
    return calls(node, rf"{printers}|.*\.from_(markup|ansi)")


def builds_selector_or_path(module: str, node: ast.AST) -> bool:
    if calls(node, r"(selectors\.)?Selector"):
        return module != "curve_kube/selectors.py"
    first = node.values[0] if isinstance(node, ast.JoinedStr) and node.values else None
    is_api_path = isinstance(first, ast.Constant) and str(first.value).startswith(("/api/", "/apis/"))
    return is_api_path and module != "curve_kube/client.py" and not module.startswith("curve_storage/")


def creates_archive_or_template(module: str, node: ast.AST) -> bool:
    if calls(node, r"(tarfile|zipfile)\.(open|\w+File|\w+Info)"):
        return module != "curve_storage/diagnosis/bundle.py"
    owners = ("curve_operator/planning/manifests.py", "curve_storage/dashboard/")
    return calls(node, r"jinja2\.(Environment|Template)|Markup") and not module.startswith(owners)


def is_fixed_word(word: ast.expr) -> bool:
    """Return whether the meaning of an argument is independent of the values in it."""
    if isinstance(word, ast.JoinedStr):
        return isinstance(word.values[0], ast.Constant) and "=" in str(word.values[0].value)
    return isinstance(word, ast.Constant) or calls(word, "operand")


def find_loose_words(words: list[ast.expr]) -> Iterator[ast.expr]:
    """Yield the arguments of a program that may be options or operands, depending on their values."""
    for previous, word in zip([None, *words], words, strict=False):
        is_option_value = isinstance(previous, ast.Constant) and previous.value in ("-o", "-t", "-M")
        # A starred list holds options that the code has chosen.
        if not (is_fixed_word(word) or is_option_value or isinstance(word, ast.Starred)):
            yield word


def passes_loose_word(module: str, node: ast.AST) -> bool:
    if not isinstance(node, ast.Call):
        return False
    is_plugin = module.startswith("curve_kubectl/")
    if is_plugin and calls(node, r"(self\._)?curve"):
        return any(find_loose_words(node.args))
    runs_in_pod = is_plugin and calls(node, r".*\.execute")
    runs_on_node = module.startswith("curve_csi/") and calls(node, r"(commands\.)?run")
    lists = [each for each in node.args if isinstance(each, ast.List)]
    return (runs_in_pod or runs_on_node) and any(any(find_loose_words(each.elts)) for each in lists)


def find_unquoted_words(module: str, node: ast.AST) -> Iterator[ast.expr]:
    """Yield the values that a message inserts into a command for its reader without `shell_word`."""
    # The text in this module only looks like a command.
    if not isinstance(node, ast.JoinedStr) or module.endswith("cache/encrypted_file.py"):
        return
    before = ""
    for part in node.values:
        if isinstance(part, ast.FormattedValue):
            if UNFINISHED_COMMAND.search(before) and not is_safe_in_command(part.value):
                yield part.value
            before += "\0"
        elif isinstance(part, ast.Constant):
            before += str(part.value)


def is_safe_in_command(value: ast.expr) -> bool:
    if isinstance(value, ast.IfExp):
        return is_safe_in_command(value.body) and is_safe_in_command(value.orelse)
    source = ast.unparse(value)
    is_constant = isinstance(value, ast.Constant) or bool(re.fullmatch(r"(\w+\.)?[A-Z_]+", source))
    return is_constant or source in CHOSEN_BY_CODE or calls(value, "shell_word")


def suggests_unquoted_word(module: str, node: ast.AST) -> bool:
    return any(find_unquoted_words(module, node))


RULES: list[tuple[Rule, str, str]] = [
    (starts_program, "curve_kubectl/a.py", "subprocess.run(['kubectl', name])"),
    (writes_unescaped, "curve_storage/cli/a.py", "print(name)"),
    (builds_selector_or_path, "curve_csi/a.py", "f'/api/v1/nodes/{name}'"),
    (creates_archive_or_template, "curve_kubectl/a.py", "tarfile.TarInfo(name)"),
    (passes_loose_word, "curve_csi/a.py", "run(['mount', source])"),
    (suggests_unquoted_word, "curve_csi/a.py", "f'Run `curve volume delete {path}`'"),
]
"""Each rule, with a module and an expression that break it."""


@pytest.mark.parametrize(("rule", "example_module", "example"), RULES, ids=[each[0].__name__ for each in RULES])
def test_no_code_breaks_the_rule(rule: Rule, example_module: str, example: str) -> None:
    assert rule(example_module, ast.parse(example, mode="eval").body)
    broken = [f"{module}:{getattr(node, 'lineno', 0)}" for module, node in read_nodes() if rule(module, node)]
    assert not broken, "see 'Untrusted text' in docs/development/style.md"
