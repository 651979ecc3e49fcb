"""The `kubectl curve` plugin, which runs on an administrator's Linux or macOS computer.

It reaches the cluster only through kubectl, so it supports every way in which kubectl can authenticate. It collects
and presents; `curve_storage.diagnosis` derives the findings.

Tenants and nodes write much of what it reads. Only `processes` starts kubectl, and `relay` escapes the output of pods.
"""
