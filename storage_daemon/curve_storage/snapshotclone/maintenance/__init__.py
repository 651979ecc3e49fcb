"""The work that the active instance does without a request.

`collector` deletes unused data from the backup store and verifies the rest. `metadata_schedule` backs up the
metadata of the cluster.
"""
