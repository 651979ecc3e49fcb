"""The subcommands of `curve`, with one module per command group.

The docstring of a command function and the `help` of its parameters are its `--help` text and the source of the CLI
reference, so run `make docs` after changing them. Parameter names determine option names and must not be renamed.
"""
