"""The codes of the MDS's health reasons that its clients must treat specially."""

from typing import Final

NOT_EVALUATED: Final = ("collecting_reports", "metadata_lost", "metadata_outdated", "metadata_restoring")
"""While the MDS cannot tell the state of any disk or volume, one of these replaces all reasons but `data_rescued`."""
