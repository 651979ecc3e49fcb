"""Unit tests for the asyncio helpers."""
