"""Unit tests, in packages that mirror the source tree."""
