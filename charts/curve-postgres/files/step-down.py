"""Kill this member and release the leader lock, if it is a primary with a hung volume that the standbys can replace.

Patroni then promotes a standby as after a power failure. A switchover would wait for PostgreSQL to stop, which needs
the volume. The argument is the ID of the container's first process.
"""

import json
import os
import signal
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

import psutil
from monitor import PORT
from patroni.config import Config
from patroni.dcs import get_dcs


def fetch_volume_state(host: str) -> str:
    with suppress(OSError, ValueError, HTTPException), closing(HTTPConnection(host, PORT, timeout=3)) as connection:
        connection.request("GET", "/volume")
        return json.load(connection.getresponse())
    return "unknown"


def signal_member(number: int) -> None:
    """Signal Patroni and PostgreSQL. The first process has adopted the latter, and exits when the former has ended."""
    for process in psutil.Process(int(sys.argv[1])).children(recursive=True):
        if process.pid != os.getpid():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


# Patroni would read its cached settings from the volume.
os.environ["PATRONI_POSTGRESQL_DATA_DIR"] = "/nonexistent"
config = Config("/tmp/patroni.yaml")
dcs = get_dcs(config)
cluster = dcs.get_cluster()
# The leader lock does not identify the primary. It expires if Patroni waits for the volume, but no standby is promoted
# while Patroni's API still reports a primary.
if not cluster.sync.leader_matches(config["name"]):
    raise SystemExit("Waiting for the volume, because this member is not a primary with standbys.")
if cluster.config and cluster.config.data.get("pause"):
    raise SystemExit("Waiting for the volume, because Patroni is paused.")
running = [each for each in cluster.members if each.api_url and each.state == "running"]
standbys = [each for each in running if fetch_volume_state(urlsplit(each.api_url).hostname) == "steady"]
voters = [each for each in standbys if cluster.sync.matches(each.name) and not each.nofailover]
# A new primary needs the votes of `quorum` others to be promoted, and a standby to commit.
if len(voters) <= cluster.sync.quorum or len(standbys) < 2:
    raise SystemExit("Waiting for the volume, because too few standbys can write to theirs.")

if fetch_volume_state(config["kubernetes"]["pod_ip"]) == "hung":
    print("Killing this primary, so that a standby takes over.", flush=True)
    try:
        # Stopped processes acknowledge nothing. Killing them first would end the container, including this program.
        signal_member(signal.SIGSTOP)
        # Patroni releases only this member's own lock, and only if it has not changed since it was read.
        # Patroni's last renewal can cause a conflict. If all attempts fail, the lock expires.
        for _ in range(3):
            if dcs.delete_leader(dcs.get_cluster().leader):
                break
            time.sleep(1)
    finally:
        signal_member(signal.SIGKILL)
