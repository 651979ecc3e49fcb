"""Parse the status that is stored in a resource, which a later version of the operator may have written."""

import copy
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from curve_operator.api.base import ApiModel


def read_status[S: ApiModel](model: type[S], stored: Mapping[str, Any]) -> S:
    """Parse a stored status. A resource without one gets the model's defaults.

    After a rollback, a field such as `phase` may have a value that this version does not know. That field gets its
    default, so that the operator can still read the others and replace the status.
    """
    try:
        return model.model_validate(stored)
    except ValidationError as error:
        unknown_values = [each["loc"] for each in error.errors() if each["type"] == "literal_error"]
    known = copy.deepcopy(stored)
    for *parents, field in unknown_values:
        section: Any = known
        for key in parents:
            section = section[key]
        del section[field]
    return model.model_validate(known)
