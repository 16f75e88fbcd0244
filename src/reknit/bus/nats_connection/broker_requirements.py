"""What a broker must have to be ours: a version that has streams as we need them, and JetStream for this user."""

from __future__ import annotations

from reknit.runtime.errors import UsageError

from .connection import Connection, NotAnswered
from .jetstream_api import NO_JETSTREAM, Refused

OLDEST = (2, 10, 0)  # version of nats-server
OPENS_WITHIN = 2.0  # seconds for a broker that was just started to open its store


def unmet(connection: Connection, error: NotAnswered | Refused, asking: float) -> UsageError | None:
    """Return why this broker will never store anything, None if it may yet."""
    url, version = connection.url, connection.version
    if version and version < OLDEST:
        said, wanted = (".".join(map(str, v)) for v in (version, OLDEST))
        return UsageError(f"the broker at {url} is nats-server {said}; {wanted} or newer is needed")
    none = not connection.stores if isinstance(error, NotAnswered) else error.code in NO_JETSTREAM
    if not none or asking < OPENS_WITHIN:
        return None
    return UsageError(
        f"the broker at {url} has no JetStream, or not for this user: it cannot store events",
        hint="start nats-server with --jetstream (and --store_dir), and enable it for the account",
    )
