"""Commit transactions to an SQLite database until killed.

Usage: sqlite_writer.py DATABASE FIRST_BATCH

Prints "committed N" or "failed N" after each transaction.
"""

import itertools
import random
import sqlite3
import sys
from pathlib import Path

ROWS = 8
"""Rows that each transaction inserts."""


def connect(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None, timeout=90)
    # With a small cache, pages reach the file before COMMIT, as they do in any large transaction.
    connection.execute("pragma cache_size = 1")
    return connection


def payload(batch: int, number: int) -> bytes:
    return random.Random(batch * ROWS + number).randbytes(6000)


def main(path: Path, first: int) -> None:
    connection = connect(path)
    for batch in itertools.count(first):
        try:
            connection.execute("begin immediate")
            connection.execute("update account set batches = batches + 1")
            rows = [(batch, number, payload(batch, number)) for number in range(ROWS)]
            connection.executemany("insert into item values (?, ?, ?)", rows)
            connection.execute("commit")
        except sqlite3.OperationalError as error:
            print(error, file=sys.stderr)
            connection.rollback()
            print("failed", batch, flush=True)
        else:
            print("committed", batch, flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
