"""Entry point of `python -m e2e.smoke`."""

from e2e.smoke.cli import main

main()
