"""The pydantic models of the custom resources, from which `crd` builds the CRDs.

`kinds` lists the resources. `cluster_spec`, `cluster_status` and `filesystem` define their fields, and `openapi`
converts a model to a CRD schema.

Field descriptions, class docstrings and validation messages appear in the CRDs, so run `make crds` after changing them.
Field names are a public API.
"""
