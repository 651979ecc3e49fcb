"""Commit numbered transactions to the table `ledger` until standard input is closed.

Usage: writer.py FIRST_NUMBER INTERVAL_SECONDS STATEMENT CLIENT_COMMAND...

This program runs in a pod, with the standard library and the database's command-line client, which must exit on the
first error. For each acknowledged transaction, it prints the number and the Unix times of its start and end.
"""

import itertools
import os
import select
import subprocess
import sys
import threading
import time
from contextlib import suppress

CONNECTIONS = 4
TIMEOUT_SECONDS = 10.0
"""A server that has lost power does not close its connections."""
RECONNECT_SECONDS = 0.5


def main() -> None:
    first, interval, statement, *command = sys.argv[1:]
    numbers = itertools.count(int(first))
    stopped = threading.Event()

    def commit_until_failure(client: subprocess.Popen[bytes]) -> None:
        assert client.stdin and client.stdout
        while not stopped.is_set():
            number = next(numbers)
            started = time.time()
            client.stdin.write(f"{statement.format(number=number)};\nSELECT {number};\n".encode())
            readable, _, _ = select.select([client.stdout], [], [], TIMEOUT_SECONDS)
            if not readable or client.stdout.readline() != b"%d\n" % number:
                return
            os.write(1, f"{number} {started} {time.time()}\n".encode())
            stopped.wait(started + float(interval) - time.time())

    def keep_committing() -> None:
        while not stopped.wait(RECONNECT_SECONDS):
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as client:
                with suppress(BrokenPipeError):
                    commit_until_failure(client)
                client.kill()

    for _ in range(CONNECTIONS):
        threading.Thread(target=keep_committing).start()
    sys.stdin.read()
    stopped.set()


if __name__ == "__main__":
    main()
