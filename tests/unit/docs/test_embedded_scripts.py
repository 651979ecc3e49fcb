"""Check the imports of Python scripts that tests and benchmarks keep in string literals.

Neither ruff nor mypy sees these scripts, and some run only on a Kubernetes cluster, so a moved module would otherwise
be noticed late. Only imports of this repository's packages are checked, because other packages may be installed only
where the script runs.
"""

import ast
import pkgutil
import re
from collections.abc import Iterator

import pytest

from testkit.docs.documents import ROOT

OWN_PACKAGES = (
    "curve_storage",
    "curve_operator",
    "curve_csi",
    "curve_kube",
    "curve_kubectl",
    "tests",
    "testkit",
    "e2e",
    "bench",
)

# Scripts are matched instead of parsed, because many are f-string fragments or parts of a shell command.
_IMPORT = re.compile(
    r"""(?:^|[;:'"])[ \t]*(?:from ([\w.]+) )?import (\([^)]*\)|[\w.]+(?: as \w+)?(?:, *[\w.]+(?: as \w+)?)*)""",
    re.MULTILINE,
)


def find_embedded_imports(source: str) -> Iterator[str]:
    """Yield `module` or `module:name` for each import of an own package in a string literal other than a docstring."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            for module, names in _IMPORT.findall(node.value):
                for name in re.findall(r"([\w.]+)(?: as \w+)?", names):
                    if (module or name).partition(".")[0] in OWN_PACKAGES:
                        yield f"{module}:{name}" if module else name


def _is_importable(target: str) -> bool:
    # `from a import b` accepts a submodule or an attribute, while `import a.b` needs a module.
    for candidate in (target.replace(":", ".") + ":", target if ":" in target else target + ":"):
        try:
            pkgutil.resolve_name(candidate)
        except ImportError, AttributeError:
            continue
        return True
    return False


def test_embedded_scripts_import_only_existing_modules_and_names() -> None:
    imports = {
        (str(path.relative_to(ROOT)), target)
        for directory in ("tests", "testkit", "e2e", "bench")
        for path in (ROOT / directory).rglob("*.py")
        if not path.samefile(__file__)
        for target in find_embedded_imports(path.read_text())
    }
    assert not {(file, target) for file, target in imports if not _is_importable(target)}


@pytest.mark.parametrize(
    ("script", "missing"),
    [
        ("import sys, curve_storage.gone as module; print(module)", "curve_storage.gone"),
        ("import sys; from curve_storage.errors import CurveError, Gone", "curve_storage.errors:Gone"),
        ("if True:\n    from curve_storage import (\n        errors,\n        gone,\n    )", "curve_storage:gone"),
        ("python -c 'from bench.gone import main'", "bench.gone:main"),
    ],
)
def test_missing_module_or_name_is_detected(script: str, missing: str) -> None:
    targets = find_embedded_imports(f"SCRIPT = {script!r}")
    assert [target for target in targets if not _is_importable(target)] == [missing]
