"""The HELLO message that opens a data-plane connection."""

import msgspec


class Hello(msgspec.Struct):
    """A client's capability token, and its name for the server's log. It is sent again when the token changes."""

    token: bytes
    client: str = ""
