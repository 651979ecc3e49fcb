"""Communication between the volume host, the keeper and the data processes over Unix sockets.

`packet` defines the message format, `client` sends requests, and `server` answers them in a data process. Processes of
different versions talk to each other during an upgrade, so operation names and message keys must not change. This file
and `packet` import only the standard library, because the keeper loads them.
"""
