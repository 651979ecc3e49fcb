"""Run PostgreSQL as the writer while this pod holds the Lease, and as a reader until then.

The Lease only decides who should write. The data is safe even if two pods believe that they hold it, because Curve
fences the first when the second acquires the disk. A writer steps down by exiting, which ends its container and mount.
"""

import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

POD = os.environ["POD_NAME"]
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
NAMESPACE = (ACCOUNT / "namespace").read_text()
CORE = f"/api/v1/namespaces/{NAMESPACE}"
LEASE = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/shared-pg"
TLS = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
# The CAs of older clusters lack the key identifiers that strict verification requires.
TLS.verify_flags &= ~ssl.VERIFY_X509_STRICT
PROBE_TIMEOUT_SECONDS = 10
READ_DISK = ["dd", "if=/dev/shared", "of=/dev/null", "iflag=direct", "bs=4096", "count=1"]
COMMIT = ["psql", "--command=SELECT pg_logical_emit_message(true, 'probe', '')"]


def call(path: str, patch: dict[str, Any] | None = None) -> Any:
    """Get or patch a Kubernetes object. Raises OSError."""
    token = (ACCOUNT / "token").read_text()
    request = Request(
        f"https://kubernetes.default.svc{path}",
        data=json.dumps(patch).encode() if patch else None,
        method="PATCH" if patch else "GET",
        headers={"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"},
    )
    with urlopen(request, timeout=5, context=TLS) as response:
        return json.load(response)


class Election:
    """This pod's part in the election. Expiry is measured locally, so the clocks of the nodes need not agree."""

    def __init__(self) -> None:
        self._version = ""
        self._changed_at = 0.0
        self._is_holder = False
        self._probed_at = time.monotonic()
        threading.Thread(target=self._probe, daemon=True).start()

    def _probe(self) -> None:
        """Record when the disk and the writer last answered. An error, as during recovery, is an answer too."""
        while True:
            subprocess.run(READ_DISK, capture_output=True, check=False)
            if self._is_holder:
                subprocess.run(COMMIT, capture_output=True, check=False)
            self._probed_at = time.monotonic()
            time.sleep(2)

    def hold(self) -> bool:
        """Renew or take the Lease if possible, and return whether this pod is its last known holder."""
        try:
            lease = call(LEASE)
            version, holder = lease["metadata"]["resourceVersion"], lease["spec"].get("holderIdentity")
            if version != self._version:
                self._version, self._changed_at = version, time.monotonic()
            self._is_holder = holder == POD
            has_expired = time.monotonic() - self._changed_at > lease["spec"]["leaseDurationSeconds"]
            if time.monotonic() - self._probed_at > PROBE_TIMEOUT_SECONDS:
                print("the disk or the server hangs; leaving the Lease to the other pods")
                # If the disk hangs for all pods, the writer gets time to renew the Lease afterwards.
                self._changed_at = time.monotonic()
            elif self._is_holder or not holder or has_expired:
                spec = {"holderIdentity": POD, "renewTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")}
                call(LEASE, {"metadata": {"resourceVersion": version}, "spec": spec})
                self._is_holder = True
        except OSError as error:
            print(f"cannot read or update the Lease; retrying: {error}")
        return self._is_holder


def run(role: str, election: Election) -> None:
    """Run the script of a role until the election gives this pod the other role. Exit if the script ends."""
    print(f"starting as the {role}")
    call(f"{CORE}/pods/{POD}", {"metadata": {"labels": {"role": role}}})
    environment = {**os.environ, "SLOT": POD.replace("-", "_")}
    server = subprocess.Popen(["sh", "-eu", f"/scripts/{role}.sh"], env=environment, start_new_session=True)
    while election.hold() == (role == "writer"):
        if server.poll() is not None:
            sys.exit(f"the {role} exited with status {server.returncode}")
        time.sleep(1)
    os.killpg(server.pid, signal.SIGQUIT)
    # A hung writer would never exit.
    if role == "reader":
        server.wait()


def main() -> None:
    # The shell starts this program in the background with SIGQUIT ignored, which the scripts must not inherit.
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    election = Election()
    if not election.hold():
        run("reader", election)
    # The Service names one pod, so that it never leads to a former writer that could not change its label.
    call(f"{CORE}/services/shared-pg", {"spec": {"selector": {"statefulset.kubernetes.io/pod-name": POD}}})
    run("writer", election)


if __name__ == "__main__":
    main()
