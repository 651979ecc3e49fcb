"""Define Curve's custom resources, such as `CurveCluster`, as pydantic models, and build their CRDs from the models.

The module `kinds` lists the resources, `openapi` converts a model to an OpenAPI schema, and `crd` wraps that schema in
a CRD. `stored_status` parses a resource's status. The other modules define the fields of the resources.

Field descriptions, class docstrings and validation messages appear in the CRDs, so run `make crds` after changing them.
Field names are a public API.
"""
