"""The block package."""
