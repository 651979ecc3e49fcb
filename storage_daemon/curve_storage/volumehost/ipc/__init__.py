"""Communication between the volume host, the keeper and the data processes over Unix sockets.

- `packet`: sends and receives one JSON object with file descriptors.
- `messages`: the operations of data processes and their replies, which must stay compatible between versions.
- `error_details`: the form of an error in a reply.
- `client`: sends requests to a data process or to the keeper.
- `server`: answers requests in a data process.

This file and `packet` import only the standard library, because the keeper loads them.
"""
