"""The driver block.csi.curve.io: a claim is a volume, attached to one node at a time."""
