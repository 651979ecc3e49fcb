"""Determine a Linux kernel's features from its release string, as `uname -r` prints it."""

import re


def supports_fuse_resend(release: str) -> bool | None:
    """Return whether the kernel can resend unanswered FUSE requests (Linux 6.9), or None for an unreadable release."""
    found = re.match(r"(\d+)\.(\d+)", release)
    return None if found is None else (int(found[1]), int(found[2])) >= (6, 9)
