"""Selects where sockets listen: the address family for TCP, and the directory for Unix sockets.

A Unix socket path is limited to 107 bytes, and schedulers often give each job a long TMPDIR. In
that case only reknit's and multiprocessing's sockets move elsewhere. The script's own temporary
files still go to TMPDIR.
"""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
from pathlib import Path

from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import UsageError

# Maximum length of a socket path in bytes, excluding the terminating NUL.
_MAX_SOCKET_PATH = 107
_PREFIX = "reknit-"
# The number of bytes that reknit and multiprocessing append to a directory's path to name a socket.
_SUFFIX_LENGTH = len(f"/{_PREFIX}12345678/listener-12345678")
_FALLBACKS = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 - mkdtemp creates a private directory


def loopback() -> str:
    """Return the loopback address: `127.0.0.1`, or `::1` on an IPv6-only machine."""
    for host in ("127.0.0.1", "::1"):
        with contextlib.suppress(OSError):
            free_port(host)
            return host
    return "127.0.0.1"  # Neither works. The caller reports the error when it binds.


def free_port(host: str) -> int:
    """Return a port that is unused now. Another process can take it at any time.

    Raises:
        OSError: If this machine cannot listen on `host`.
    """
    family, *_, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    with socket.socket(family) as probe:
        probe.bind(address)
        return int(probe.getsockname()[1])


def family_of(host: str) -> socket.AddressFamily:
    """Return the socket address family (IPv4 or IPv6) for `host`.

    For a host name, its first address is used.
    """
    if ":" in host:
        return socket.AF_INET6
    family, *_ = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    return family


def resolve(host: str) -> str:
    """Return the first IP address of a host name. An address is returned in its canonical form."""
    *_, address = socket.getaddrinfo(host, 0)[0]
    return str(address[0])


def make_socket_directory() -> str:
    """Create a private directory for Unix sockets, preferably in TMPDIR, and return its path."""
    tried: list[str] = []
    parents = (_preferred(), *_FALLBACKS, os.environ.get("XDG_RUNTIME_DIR"))
    for parent in dict.fromkeys(parents):
        if not parent:
            continue
        if len(os.fsencode(parent)) + _SUFFIX_LENGTH > _MAX_SOCKET_PATH:
            tried.append(f"{parent}: the path is too long for a socket")
            continue
        try:
            return tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
        except OSError as error:
            tried.append(f"{parent}: {error.strerror or error}")
    raise UsageError(
        f"failed to create a temporary directory ({'; '.join(tried)})",
        hint=f"set TMPDIR to a writable directory with free space "
        f"and a path of at most {_MAX_SOCKET_PATH - _SUFFIX_LENGTH} characters",
    )


def restore_socket_directory() -> str:
    """Return the socket directory of `multiprocessing`, and recreate it if it was deleted.

    Raises:
        OSError: If no directory can be created.
    """
    from reknit._compat import stdlib_internals  # noqa: PLC0415 - it imports multiprocessing

    try:
        own_directory(Path(stdlib_internals.temp_dir()))
    except OSError:  # Its parent was deleted too, or another user has taken the name.
        try:
            stdlib_internals.set_temp_dir(make_socket_directory())
        except UsageError as error:
            raise OSError(str(error)) from error
    return stdlib_internals.temp_dir()


def is_outside_tmpdir(directory: str) -> bool:
    """Return whether a socket directory is outside of TMPDIR."""
    # `tempfile.gettempdir` caches its result, so a script could no longer set TMPDIR afterward.
    return Path(directory).parent != Path(os.environ.get("TMPDIR") or _FALLBACKS[0]).absolute()


def check_socket_directory() -> str:
    """Check that a directory for Unix sockets can be created, and return its parent."""
    created = Path(make_socket_directory())
    created.rmdir()
    return str(created.parent)


def _preferred() -> str | None:
    try:
        # `Path.resolve` would follow symbolic links, which can make the path longer.
        return os.path.abspath(tempfile.gettempdir())  # noqa: PTH100
    except OSError:  # No candidate is writable. The caller reports the reasons.
        return os.environ.get("TMPDIR")
