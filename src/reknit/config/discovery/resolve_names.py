"""Names of hosts to addresses, as this machine resolves them (`/etc/hosts`, DNS, whatever it has)."""

from __future__ import annotations

import asyncio
import socket

from reknit.runtime.errors import UsageError

PATIENCE = 5.0  # seconds that one name may take; a resolver of its own time-outs can take half a minute


async def addresses_of(host: str) -> tuple[str, ...]:
    """Return all addresses of a host, sorted, each once; a UsageError if it does not resolve, or not in time."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(PATIENCE):
            found = await loop.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except TimeoutError:
        why = f"no answer within {PATIENCE:g} s"
    except (OSError, UnicodeError) as error:  # UnicodeError: a label that no DNS name may have
        why = error.strerror or str(error) if isinstance(error, OSError) else str(error)
    else:
        return tuple(sorted({str(address[0]) for _, _, _, _, address in found}))
    raise UsageError(
        f"the name {host!r} does not resolve: {why}", hint=f"`getent hosts {host}` must find it on this machine"
    )
