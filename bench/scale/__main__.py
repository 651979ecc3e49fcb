"""Run one case, or all at their full size. The exit status is 1 if a case fails or misses a goal."""

import argparse
import importlib
import inspect
import pkgutil
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path
from types import ModuleType

import uvloop

from bench.harness import output
from bench.scale.report import Report


def find_cases() -> dict[str, ModuleType]:
    """Return the modules of this package that are cases, by name."""
    names = [each.name for each in pkgutil.iter_modules([str(Path(__file__).parent)]) if each.name != "__main__"]
    modules = {name: importlib.import_module(f"bench.scale.{name}") for name in names}
    return {name: module for name, module in modules.items() if hasattr(module, "add_arguments")}


def title(case: ModuleType) -> str:
    return (case.__doc__ or "").partition("\n")[0]


def main() -> int:
    cases = find_cases()
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    choices = parser.add_subparsers(dest="case", metavar="CASE")
    for name, case in cases.items():
        options = choices.add_parser(name, help=title(case).replace("%", "%%"), description=case.__doc__)
        options.add_argument("--output", type=Path, help="also write the figures there, as JSON")
        case.add_arguments(options)
    arguments = parser.parse_args()
    if arguments.case is None:
        # Each case gets its own process, so that it cannot affect the memory figures of the next.
        failed = [name for name in cases if subprocess.call([sys.executable, "-m", "bench.scale", name])]
        print(f"Failed or missed a goal: {', '.join(failed)}" if failed else "All goals were met.")
        return 1 if failed else 0
    case = cases[arguments.case]
    report = Report()
    print(f"{arguments.case}: {title(case)}", flush=True)
    if inspect.iscoroutine(result := case.run(arguments, report)):
        uvloop.run(result)
    if arguments.output is not None:
        output.write(arguments.output, [asdict(figure) for figure in report.figures])
    return 1 if report.missed else 0


if __name__ == "__main__":
    sys.exit(main())
