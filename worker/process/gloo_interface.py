"""Selects the network interface of reknit's own gloo process groups."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from reknit.config.sockets import resolve

_VARIABLE = "GLOO_SOCKET_IFNAME"


@contextmanager
def gloo_interface(host: str | None) -> Iterator[None]:
    """Bind the gloo groups that the block creates to the interface with the address ``host``.

    Unlike NCCL, gloo binds to the address of the hostname, which is often 127.0.1.1. Its only
    public setting is a variable. The user's value of that variable takes precedence.
    """
    if not host or os.environ.get(_VARIABLE) or not (interface := _find_interface(host)):
        yield
        return
    # These functions bypass `os.environ`, which the script's other threads may be reading.
    os.putenv(_VARIABLE, interface)
    try:
        yield
    except RuntimeError as error:
        error.add_note(f"hint: if other nodes cannot reach {interface}, set --host or {_VARIABLE}")
        raise
    finally:
        os.unsetenv(_VARIABLE)


def _find_interface(host: str) -> str | None:
    address = resolve(host)
    for name, entries in psutil.net_if_addrs().items():
        # Routed networks assign a node's address to `lo`, of which gloo would use 127.0.0.1.
        if name != "lo" and any(entry.address == address for entry in entries):
            # Given a name, gloo uses the interface's first address, which may be another one.
            with suppress(OSError):
                if entries[0].address != address and resolve(socket.gethostname()) == address:
                    return None
            return name
    return None
