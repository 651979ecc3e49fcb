"""A unique ID for this machine, because a node name can be reused when a node is replaced or a VM is cloned.

The ID is random, generated once, and stored in `machine.json` in the root directory. A clone has a copy of that file,
so the file also records the hardware UUID where one is available, and the ID is valid only on that hardware.
"""

import secrets
from pathlib import Path

from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "machine.json"
HARDWARE = Path("/sys/class/dmi/id/product_uuid")

_log = logs.get("machine")


def load_or_create(root: Path, hardware: Path = HARDWARE) -> str:
    """Return the ID of this machine, generating a new one if the file is missing, damaged or from other hardware.

    The MDS treats a new ID as another machine and fences the previous one. If the ID cannot be saved, the result is an
    empty string, because an ID that changed with every restart would fence this machine's own data processes.
    """
    path = root / FILE
    try:
        serial = hardware.read_text().strip()
    except OSError:
        serial = ""
    try:
        body = mirrored_file.decode(path.read_bytes())
        if body["hardware"] == serial:
            return str(body["id"])
        _log.warning("machine ID file was written on different hardware; generating a new ID", file=str(path))
    except FileNotFoundError:
        pass
    except (OSError, ValueError, KeyError) as error:
        _log.warning("failed to read the machine ID file; generating a new ID", file=str(path), reason=str(error))
    new_id = secrets.token_hex(16)
    try:
        root.mkdir(parents=True, exist_ok=True)
        write_atomic(path, mirrored_file.encode({"id": new_id, "hardware": serial}))
    except OSError as error:
        _log.warning("failed to save the machine ID; continuing without one", file=str(path), reason=str(error))
        return ""
    return new_id
