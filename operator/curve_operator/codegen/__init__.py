"""Generators for the files that are derived from the API models: the CRDs and the chart's values schema.

Run them with `make crds`.
"""
