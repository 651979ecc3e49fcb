"""One round for a `CurveCluster` or a `Curvefs`: observe → plan → act → report."""
