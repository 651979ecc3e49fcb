"""Add the samples of the present version (`make samples`), or check that none is missing."""

import argparse
import sys

from scripts.release import read_version
from tests.formats import catalog


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.formats", description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a sample is missing")
    directory = catalog.DIRECTORY / read_version()
    if not parser.parse_args().check:
        catalog.add_missing(directory)
    elif missing := catalog.find_missing(directory):
        sys.exit(f"{directory} lacks samples in {', '.join(missing)}. Run `make samples`, and commit the result.")


if __name__ == "__main__":
    main()
