"""Tell whether the tests run on the compiled build."""

import sys


def is_compiled(cls: type) -> bool:
    """Return whether a class comes from a C extension."""
    return str(sys.modules[cls.__module__].__file__).endswith(".so")
