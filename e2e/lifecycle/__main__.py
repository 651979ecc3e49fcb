"""Entry point of `python -m e2e.lifecycle`."""

from e2e.lifecycle.cli import main

main()
