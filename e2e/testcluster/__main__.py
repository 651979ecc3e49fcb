"""Entry point of `python -m e2e.testcluster`."""

from e2e.testcluster.cli import main

main()
