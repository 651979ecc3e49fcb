"""Every background loop of the product runs under `aio.repeat`.

A hand-written loop ends silently at its first unexpected exception, and no probe notices when it hangs.
"""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
SOURCE_DIRECTORIES = ("storage_daemon", "operator", "csi")
NOT_DAEMONS = ("curve_storage/cli/", "curve_storage/playground/", "curve_kubectl/")
"""Commands that a person runs and watches."""
_REQUEST = "It retries or paces a single request, whose caller receives the error."
_TASK_STEP = "It belongs to a backup or restore task, which ends, and whose supervisor detects a lack of progress."
_LEASE = "It lasts for one lease of a mount. An error must end the lease, which expires if the loop hangs."
ALLOWED = {
    "curve_storage/client/routing.py:_search": _REQUEST,
    "curve_storage/fs/client/data/reader.py:_load_chunk": _REQUEST,
    "curve_storage/fs/client/meta/client.py:execute": _REQUEST,
    "curve_storage/fs/maintenance/garbage.py:_delete_names": _REQUEST,
    "curve_storage/snapshotclone/steps/volume_steps.py:flatten": _TASK_STEP,
    "curve_storage/snapshotclone/tasks/runner.py:_run": _TASK_STEP,
    "curve_storage/fs/client/read_cache/lease.py:run": _LEASE,
    "curve_storage/fs/client/write_behind/lease.py:run": _LEASE,
    "curve_storage/fs/client/write_behind/lease.py:_watch": _LEASE,
    "curve_storage/dashboard/server.py:_send_updates": "It serves one connection of a browser.",
    "curve_storage/mds/restore/procedure.py:run": "It ends with the restore, and a bug in it must end the term.",
    "curve_storage/snapshotclone/maintenance/collector.py:_wait_and_run_pass": "It is a wait within a loop's round.",
    "curve_storage/volumehost/daemon.py:run": "It is the process's main function, whose errors must end the process.",
}
"""The loops that look like background loops but rightly do without the helper, each with the reason."""

_PAUSES = {"sleep", "_sleep", "wait", "wait_for"}
_STARTERS = {"create_task", "ensure_future", "spawn", "_spawn", "start"}
_BACKGROUND_NAME = re.compile(r"_?(run|serve|follow|keep_\w+|\w*loop|\w+_forever|\w+_periodically)")

Function = ast.FunctionDef | ast.AsyncFunctionDef


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `node`, except those in nested functions."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, Function | ast.Lambda):
            yield child
            yield from _own_nodes(child)


def _called_name(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _started_functions(module: ast.Module) -> set[str]:
    """Return the names of the functions that a module runs in tasks of their own."""
    starts = [node for node in ast.walk(module) if isinstance(node, ast.Call) and _called_name(node) in _STARTERS]
    return {_called_name(start.args[0]) for start in starts if start.args}


def _is_open_ended(node: ast.AST) -> bool:
    """Return whether a node is a `while` loop, or a `for` loop over an iterator that never ends."""
    return isinstance(node, ast.While) or (isinstance(node, ast.For) and _called_name(node.iter) in ("count", "cycle"))


def _is_background_loop(loop: Any, *, runs_in_background: bool) -> bool:
    """Return whether a loop repeats work without end. One that waits for a condition or retries a request does not."""
    body = [node for statement in loop.body for node in (statement, *_own_nodes(statement))]
    pauses = any(_called_name(node) in _PAUSES for node in body)
    works = any(isinstance(node, ast.Await) and _called_name(node.value) not in _PAUSES for node in body)
    has_exit = any(isinstance(node, ast.Return | ast.Break | ast.Raise | ast.Yield) for node in body)
    is_endless = isinstance(loop, ast.For) or isinstance(loop.test, ast.Constant)
    if is_endless and not has_exit:
        return pauses or works
    if runs_in_background:
        return pauses and (works or len(loop.body) > 1)
    return pauses and works and not has_exit


def find_background_loops(source: str) -> Iterator[str]:
    """Yield the name of each function that contains a hand-written background loop."""
    module = ast.parse(source)
    started = _started_functions(module)
    for function in ast.walk(module):
        if isinstance(function, Function):
            in_background = function.name in started or bool(_BACKGROUND_NAME.fullmatch(function.name))
            loops = [node for node in _own_nodes(function) if _is_open_ended(node)]
            if any(_is_background_loop(loop, runs_in_background=in_background) for loop in loops):
                yield function.name


@pytest.mark.medium
def test_product_has_no_hand_written_background_loop() -> None:
    found = set()
    for directory in SOURCE_DIRECTORIES:
        for path in (ROOT / directory).glob("curve_*/**/*.py"):
            name = path.relative_to(ROOT / directory).as_posix()
            source = path.read_text()
            if re.search(r"while |count\(|cycle\(", source) and not name.startswith(NOT_DAEMONS):
                found |= {f"{name}:{function}" for function in find_background_loops(source)}
    assert not found - ALLOWED.keys(), "run these loops with curve_storage.aio.repeat"
    assert not ALLOWED.keys() - found, "remove these from ALLOWED"


@pytest.mark.parametrize(
    ("name", "loop", "is_found"),
    [
        ("tidy", "while True:\n await work()\n await asyncio.sleep(1)", True),
        ("tidy", "while True:\n work()\n time.sleep(1)", True),
        ("tidy", "while True:\n await handle(await queue.get())", True),
        ("tidy", "while not self.closed:\n await work()\n await self.wake.wait()", True),
        ("tidy", "for poll in itertools.count():\n work(poll)\n await sleep(1)", True),
        ("run", "while True:\n await sleep(1)\n if not await work(): return", True),
        ("started", "while self.items:\n self.check()\n await sleep(1)", True),
        ("fetch", "while True:\n if reply := await ask(): return reply\n await sleep(1)", False),
        ("run", "while not self.is_ready:\n await sleep(1)", False),
        ("run", "while page := await read():\n await handle(page)", False),
    ],
)
def test_background_loops_are_told_from_retries_and_waits(name: str, loop: str, is_found: bool) -> None:
    source = f"async def {name}():\n{textwrap.indent(loop, ' ')}\ntasks.spawn(started())"
    assert list(find_background_loops(source)) == ([name] if is_found else [])
