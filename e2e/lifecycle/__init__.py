"""A year of administration in an hour, on the box: `make year`.

`site` is the installation, `events` what is done to it, `settings` what is changed. `program` runs in the pods of
`loads` and notes what was acknowledged; `ledger` judges those notes, and `run` prints them by event.
"""
