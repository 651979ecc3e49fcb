"""Reporting a resource's state to its administrator.

`publisher` writes the status and the events, `events` decides which events a change produces, and `kstatus` computes
the conditions on which tools such as Flux and Helm wait.
"""
