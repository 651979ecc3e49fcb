"""A complete Curve cluster that runs as processes on the local machine, for experiments and tests.

All of a playground's configuration, data and logs are stored in one directory. `cluster.Playground` starts and stops
it. `layout` derives the ports, configuration files and command lines from the `state` file, and `processes` starts and
identifies the daemons. `detach` and `cleanup` remove devices and mounts at shutdown. `certificate` issues the TLS
certificate. `readiness` waits for a healthy cluster. `demo` is the guided first run of `make demo`.

Starting and stopping are idempotent and work after any crash. A playground touches only processes, devices and mounts
that it can identify as its own.
"""

from curve_storage.playground.cluster import Playground, PlaygroundOptions
from curve_storage.playground.state import Place

__all__ = ["Place", "Playground", "PlaygroundOptions"]
