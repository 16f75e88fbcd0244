"""`reknit decode`: what stands in a message, for programs that know NATS and not us."""

from __future__ import annotations

import sys

from reknit.cli.app import app, verb
from reknit.launcher import output
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError


@app.command()
@verb
def decode() -> None:
    """Read one message from stdin, as `nats --translate` gives it, and write it as a line of JSON."""
    message = sys.stdin.buffer.read()
    try:
        output.line(msgpack_codec.unpack(msgpack_codec.inflate(message)))
    except WireError:
        # answers of services, and what others say on the same broker: text is shown as it is
        try:
            output.data(message.decode().rstrip("\n"))
        except UnicodeDecodeError:
            begin = message[:8].hex(" ")
            raise WireError(
                f"no message of reknit's, and no text: {len(message)} bytes that begin with {begin}"
            ) from None
