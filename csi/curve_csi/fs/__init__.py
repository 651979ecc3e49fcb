"""The driver fs.csi.curve.io: a claim is a tree of a shared file system, for any number of nodes at once."""
