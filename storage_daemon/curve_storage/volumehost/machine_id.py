"""Which machine this is, for the MDS: node names may be given twice, when a node is replaced or a VM cloned.

The identity is random, made once, and kept in `machine.json` beside the volumes. A clone has that file too, so it also
names the machine's hardware (or the VM's) where that is known, and counts only there.
"""

from __future__ import annotations

import secrets
from pathlib import Path

from curve_storage.system import mirrored_file
from curve_storage.telemetry import logs
from curve_storage.volumehost.state import write_whole

FILE = "machine.json"
HARDWARE = Path("/sys/class/dmi/id/product_uuid")

_log = logs.get("machine")


def identity(root: Path, hardware: Path = HARDWARE) -> str:
    """A new one when the file is missing or damaged: the MDS then takes this for another machine, and fences the one
    before. Empty when it cannot be kept: an identity of one process would fence itself."""
    path = root / FILE
    try:
        serial = hardware.read_text().strip()
    except OSError:
        serial = ""
    try:
        body = mirrored_file.decode(path.read_bytes())
        if body["hardware"] == serial:
            return str(body["id"])
        _log.warning("this is another machine than the one whose files it has", file=str(path))
    except FileNotFoundError:
        pass
    except (OSError, ValueError, KeyError) as error:
        _log.warning("the machine's identity cannot be read and is made anew", file=str(path), reason=str(error))
    made = secrets.token_hex(16)
    try:
        root.mkdir(parents=True, exist_ok=True)
        write_whole(path, mirrored_file.encode({"id": made, "hardware": serial}))
    except OSError as error:
        _log.warning("the machine's identity cannot be kept", file=str(path), reason=str(error))
        return ""
    return made
