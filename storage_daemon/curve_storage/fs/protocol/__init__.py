"""What metaservers and the clients of a file system both know. No I/O.

`model` inodes, records, locks, limits · `requests` what is asked and answered · `dump` the `CURVEFS` format ·
`wal` the founding log records.
"""
