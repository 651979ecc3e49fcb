"""The copyset package."""
