"""The work that the active instance does without a request.

`collector` deletes unused data from the backup store and verifies the rest, with the help of `series`, which finds out
what is used, and of `verifier`. `missing_backups` notices the backups that have vanished from the store.
`metadata_schedule` backs up the metadata of the cluster.
"""
