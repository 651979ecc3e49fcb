"""The command-line options that several benchmarks share."""

import argparse
from collections.abc import Callable
from pathlib import Path


def at_least[Number: (int, float)](minimum: Number) -> Callable[[str], Number]:
    """Return an argument type for the numbers from `minimum` on. They have the same type as `minimum`."""

    def number(text: str) -> Number:
        value = type(minimum)(text)
        if value < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return value

    return number


def create_parser(module: str, description: str | None, *, rounds: int) -> argparse.ArgumentParser:
    """Return the parser of a benchmark that repeats its measurements on a disk. `rounds` is the default."""
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--rounds", type=at_least(1), default=rounds, help="repetitions, of which the median counts")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure (default: the temporary directory)")
    return parser


def add_scale_out_options(parser: argparse.ArgumentParser, *, cores: float, seconds: float, output: Path) -> None:
    """Add the options of a benchmark that limits the CPU time of its servers, with these defaults."""
    parser.add_argument("--cores", type=at_least(0.01), default=cores, help="CPU limit of each server process")
    parser.add_argument("--seconds", type=at_least(1.0), default=seconds, help="duration of one measurement")
    parser.add_argument("--output", type=Path, default=output)
