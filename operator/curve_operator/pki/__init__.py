"""A cluster's certificate authority (`authority`) and its token signing keys (`keyring`).

Both rotate without downtime: a new key is distributed before it signs, and the old one stays trusted for a while
afterwards. The current time is passed in, and no module performs I/O.
"""
