"""Polls the host list of `--discover` from a script or a file, and resolves the names in it.

If a read fails, the last valid list stays in effect. Each change and each problem is reported
once::

    watch = HostListWatcher(source, own_address="10.0.0.7")
    while True:
        hosts = await watch.poll()  # None if the list is unchanged.
        for message in watch.take_messages():  # Problems that have appeared or been resolved.
            …
        await asyncio.sleep(interval)
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import re
import signal
import socket
from collections.abc import Iterable
from pathlib import Path

from reknit._utils.errors import UsageError
from reknit.checkpoint.storage import in_thread
from reknit.config import host_list
from reknit.config.host_discovery import HostSource
from reknit.events import ListedHost
from reknit.job.status.text import signal_name

RESOLVE_TIMEOUT = 5.0  # Seconds per host name. The system resolver's own timeout can be 30 seconds.
_CONCURRENT_LOOKUPS = 32
_REFRESH_PER_POLL = 4  # Number of already resolved names that each poll resolves again.
_DIGITS = re.compile(r"\d+")
READ_TIMEOUT = 10.0  # Seconds that a discovery script may run.
MAX_BYTES = 4 << 20
_WHOLE_LIST = ""  # The subject of a problem that concerns the list instead of one host.


async def read(source: HostSource, timeout: float = READ_TIMEOUT) -> dict[str, int]:
    """Read a host list, and return the number of workers of each host.

    `timeout` applies only to a script. A read from a file waits until its file system responds.

    Raises `UsageError` if the list cannot be read or is invalid.
    """
    try:
        if source.kind == "script":
            text = await _run_script(source.path, timeout)
        else:
            # A network file system that hangs must not block the launcher's event loop.
            text = await in_thread(_read_file, source.path)
        return host_list.parse(text)
    except UsageError as error:
        raise UsageError(f"{source}: {error}", hint=error.hint) from error


def _read_file(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise UsageError(
            f"the host file cannot be read: {error.strerror or error}",
            hint="the file must contain one HOST or HOST:SLOTS per line",
        ) from error
    return _decode(data)


async def _run_script(path: str, timeout: float) -> str:
    hint = (
        "the script must be executable, print HOST:SLOTS lines and exit with code 0 within "
        f"{timeout:g} s; run it manually to check"
    )
    try:
        # A new session lets us kill the script's children too, and shields the script from Ctrl-C.
        process = await asyncio.create_subprocess_exec(
            path,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=MAX_BYTES,
            start_new_session=True,
        )
    except OSError as error:
        raise UsageError(
            f"the script cannot be run: {error.strerror or error}", hint=hint
        ) from error
    assert process.stdout is not None
    assert process.stderr is not None
    code: int | None = None
    try:
        async with asyncio.timeout(timeout):
            stdout_bytes, stderr_bytes = await asyncio.gather(
                _read_limited(process.stdout), _read_limited(process.stderr)
            )
            code = await process.wait()
    except TimeoutError:
        raise UsageError(f"the script timed out after {timeout:g} s", hint=hint) from None
    finally:
        if code is None:  # Even if the script has exited, a child may still hold its pipes.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    if code == 0:
        return _decode(stdout_bytes)
    message = f"exited with code {code}"
    if code < 0:
        message = f"was killed by {signal_name(code)}"
    if lines := stderr_bytes.decode(errors="replace").strip().splitlines():
        message += f": {lines[-1]}"
    raise UsageError(message, hint=hint)


async def _read_limited(stream: asyncio.StreamReader) -> bytes:
    """Read a subprocess's output until EOF.

    Data beyond `MAX_BYTES` is discarded, so that the process never blocks.
    """
    kept = bytearray()
    while chunk := await stream.read(1 << 16):
        kept += chunk[: max(0, MAX_BYTES + 1 - len(kept))]
    return bytes(kept)


def _decode(data: bytes) -> str:
    if len(data) > MAX_BYTES:
        raise UsageError(
            f"the host list is larger than {MAX_BYTES >> 20} MiB",
            hint="list only one HOST or HOST:SLOTS per line",
        )
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise UsageError(
            f"the host list is not valid text: {error.reason} at byte {error.start}",
            hint="use UTF-8",
        ) from error


async def resolve_host(host: str) -> tuple[str, ...]:
    """Return the sorted, unique addresses of a host.

    Raise `UsageError` if the lookup fails or times out.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT):
            results = await loop.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except TimeoutError:
        cause = f"timed out after {RESOLVE_TIMEOUT:g} s"
    except OSError as error:
        cause = error.strerror or str(error)
    except UnicodeError as error:  # A DNS label is invalid.
        cause = str(error)
    else:
        return tuple(sorted({str(address[0]) for _, _, _, _, address in results}))
    raise UsageError(
        f"the name {host!r} does not resolve: {cause}",
        hint=f"check with `getent hosts {host}` on this machine",
    )


class HostListWatcher:
    """Polls the script or file that lists a job's hosts, and keeps the last valid list."""

    def __init__(self, source: HostSource, *, own_address: str | None = None) -> None:
        self.source = source
        self.hosts: tuple[ListedHost, ...] = ()
        # This machine's external address, added for listed hosts that resolve to loopback.
        self._own_address = own_address
        # All addresses to which each listed host has resolved so far.
        self._addresses: dict[str, tuple[str, ...]] = {}
        # The reported text of each ongoing problem, by host name or `_WHOLE_LIST`.
        self._problems: dict[str, str] = {}
        # The messages that `take_messages` has not returned yet.
        self._messages: list[str] = []
        # The position among the resolved hosts at which the latest refresh started.
        self._refresh_offset = 0

    async def poll(self) -> tuple[ListedHost, ...] | None:
        """Read the host list once. Return it if it has changed, and None otherwise."""
        try:
            listed = await read(self.source)
        except UsageError as error:
            consequence = "keeping the previous list" if self.hosts else "no nodes will be drained"
            self._report_problem(_WHOLE_LIST, f"{error}; {consequence} ({error.hint})")
            return None
        self._report_resolved(_WHOLE_LIST, f"{self.source} can be read again")

        tracked = self._problems.keys() | self._addresses.keys()
        for removed in tracked - listed.keys():
            self._problems.pop(removed, None)
            self._addresses.pop(removed, None)

        semaphore = asyncio.Semaphore(_CONCURRENT_LOOKUPS)
        await asyncio.gather(
            *(self._look_up(host, semaphore) for host in self._names_to_resolve(listed))
        )
        hosts = tuple(
            ListedHost(host=host, slots=slots, addresses=self._addresses.get(host, ()))
            for host, slots in listed.items()
        )
        if hosts == self.hosts:
            return None
        self.hosts = hosts
        return hosts

    def take_messages(self) -> list[str]:
        """Return and clear the messages about problems that have appeared or been resolved."""
        messages = self._messages
        self._messages = []
        return messages

    def _names_to_resolve(self, listed: Iterable[str]) -> list[str]:
        """Return all unresolved host names, and a few resolved ones to refresh in rotation."""
        hosts = list(listed)
        unresolved = [host for host in hosts if host not in self._addresses]
        resolved = [host for host in hosts if host in self._addresses]
        self._refresh_offset += _REFRESH_PER_POLL
        first = self._refresh_offset % max(1, len(resolved))
        rotated = resolved[first:] + resolved[:first]
        return unresolved + rotated[:_REFRESH_PER_POLL]

    async def _look_up(self, host: str, semaphore: asyncio.Semaphore) -> None:
        """Add a host's current addresses to `_addresses`, or report that the lookup failed."""
        previous = self._addresses.get(host, ())
        try:
            async with semaphore:
                addresses = set(await resolve_host(host))
        except UsageError as error:
            if previous:
                consequence = f"keeping its known addresses: {', '.join(previous)}"
            else:
                consequence = "it will match only a node with exactly that name"
            self._report_problem(host, f"{self.source}: {error}; {consequence} ({error.hint})")
            return

        self._report_resolved(host, f"{self.source}: {host} resolves again")
        if self._own_address and any(_is_loopback(address) for address in addresses):
            addresses.add(self._own_address)
        # A DNS reply may contain only some of a name's addresses. Accumulate them, so that the list
        # stays stable.
        self._addresses[host] = tuple(sorted(addresses.union(previous)))

    def _report_problem(self, subject: str, text: str) -> None:
        # Ignore differences in digits, such as timestamps or PIDs in a script's error message.
        if _DIGITS.sub("#", self._problems.get(subject, "")) != _DIGITS.sub("#", text):
            self._problems[subject] = text
            self._messages.append(text)

    def _report_resolved(self, subject: str, text: str) -> None:
        if self._problems.pop(subject, ""):
            self._messages.append(text)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback
