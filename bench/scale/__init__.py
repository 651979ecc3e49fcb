"""Benchmarks at the sizes of a large installation: `make bench NAME=scale`, with `ARGS=name` for one case.

A case is a module of this package that defines two functions. The first line of its docstring is its title.

- `add_arguments(parser)` adds the options that set its size. Their defaults are the full size.
- `run(arguments, report)` measures, and passes each figure to the `report.Report`. It may be a coroutine function.

The other modules hold code that the cases share.
"""
