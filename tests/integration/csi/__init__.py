"""Integration tests of the CSI drivers."""
