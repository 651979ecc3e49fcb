"""A whole cluster as local processes: `Playground` starts, repairs and removes one in a directory."""

from curve_storage.playground.cluster import Playground, PlaygroundOptions
from curve_storage.playground.state import Place

__all__ = ["Place", "Playground", "PlaygroundOptions"]
