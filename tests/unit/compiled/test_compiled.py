"""Test that the compiled modules are the ones that run, and that they are suitable for mypyc."""

import ast
import importlib
import os
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
HOT: dict[str, str] = runpy.run_path(str(ROOT / "setup.py"), run_name="list")["HOT"]
MODULES = [f"{package}.{module}".lstrip(".") for package, modules in HOT.items() for module in modules.split()]
WAITS = (ast.Await, ast.AsyncWith, ast.AsyncFor)


def source(module: str) -> ast.Module:
    return ast.parse((ROOT / "storage_daemon/curve_storage" / (module.replace(".", "/") + ".py")).read_text())


@pytest.mark.parametrize("module", MODULES)
def test_hot_modules_run_in_the_expected_compiled_or_pure_form(module: str) -> None:
    """The modules must be compiled in the `compiled` test stage, and pure Python elsewhere."""
    file = importlib.import_module(f"curve_storage.{module}").__file__
    assert file is not None
    assert file.endswith(".so") == (os.environ.get("CURVE_EXPECT_COMPILED") == "1"), file


@pytest.mark.parametrize("module", MODULES)
def test_compiled_modules_define_no_msgspec_structs(module: str) -> None:
    """mypyc keeps only simple annotations of such a class: `X | None` would be decoded as a `type`."""
    for node in ast.walk(source(module)):
        if isinstance(node, ast.ClassDef):
            bases = [ast.unparse(base) for base in node.bases]
            assert not any(base.endswith("Struct") for base in bases), node.name


@pytest.mark.parametrize("module", MODULES)
def test_compiled_modules_do_not_await_while_handling_an_exception(module: str) -> None:
    """Compiled coroutines share one slot for the exception being handled.

    After an await, the slot holds another coroutine's exception or none, which a bare `raise` or the end of a `finally`
    would propagate. Overlapping handlers also restore each other's exception permanently, so the context chain grows
    and slows every later `raise`.
    """
    found = []
    for node in ast.walk(source(module)):
        if isinstance(node, ast.Try):
            found += [each.lineno for part in node.finalbody for each in ast.walk(part) if isinstance(each, WAITS)]
        elif isinstance(node, ast.ExceptHandler):
            found += [each.lineno for each in ast.walk(node) if isinstance(each, WAITS)]
    assert not found, f"{module}, lines {found}"
