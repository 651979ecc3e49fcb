"""One round for a `CurveFilesystem`: observe → plan → act → report."""
