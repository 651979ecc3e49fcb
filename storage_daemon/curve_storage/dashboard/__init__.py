"""The web dashboard, which presents the results of `curve_storage.diagnosis` with live charts."""
