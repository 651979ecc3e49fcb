"""The controllers package."""
