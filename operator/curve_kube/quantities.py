"""Convert between numbers and the quantities in Kubernetes objects, such as "160Mi" and "200m"."""

from decimal import Decimal


def parse_quantity(quantity: str | int) -> Decimal:
    """Return a quantity's value in its base unit, such as bytes or cores. Raises ValueError."""
    # The library is slow to import, and most commands of the plugin do not need it.
    from kubernetes.utils.quantity import parse_quantity as parse

    value: Decimal = parse(quantity)  # type: ignore[no-untyped-call]
    return value


def format_cores(cores: Decimal) -> str:
    """Format a CPU quantity as the API server stores it, such as "800m" or "1"."""
    return str(int(cores)) if cores == int(cores) else f"{int(cores * 1000)}m"
