"""The names of the pools that disks, volumes and file systems use unless they name another, and the rule for names."""

DEFAULT_POOL = "default"
DEFAULT_META_POOL = "fs_meta"
"""The pool of the metaservers. The underscore makes it invalid as the name of a block pool in a CurveCluster."""
MAX_POOL_NAME_LENGTH = 48
"""A pool's name is part of the CSI IDs of its volumes, whose length is limited."""
POOL_NAME_PATTERN = rf"^[A-Za-z0-9_-]{{1,{MAX_POOL_NAME_LENGTH}}}$"
