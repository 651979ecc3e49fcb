"""Entry point of `python -m e2e.chaos`."""

from e2e.chaos.cli import main

main()
