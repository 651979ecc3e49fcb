"""Take write ownership of the shared device that the first argument names, and fence its previous owner."""

import os
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

# The second part of the host name is the namespace of Curve's CSI driver.
SERVICE = "http://curve-ownership.curve-system.svc"

device = os.stat(sys.argv[1]).st_rdev
request = Request(
    f"{SERVICE}/v1/devices/{os.major(device)}:{os.minor(device)}/acquire",
    method="POST",
    headers={"Authorization": f"Bearer {Path('/run/curve/token').read_text()}"},
)
try:
    with urlopen(request, timeout=90) as response:
        print(response.read().decode(), end="")
except HTTPError as error:
    sys.exit(error.read().decode())
