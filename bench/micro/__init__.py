"""The micro package."""
