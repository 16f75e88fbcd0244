"""Polls the host list of `--discover` from a script or a file, and resolves the names in it.

If a read fails, the last valid list stays in effect. Each change and each problem is reported
once::

    watch = HostListWatcher(source, own="10.0.0.7")
    while True:
        hosts = await watch.poll()  # None if the list is unchanged.
        for message in watch.take_messages():  # Problems that have appeared or been resolved.
            …
        await asyncio.sleep(interval)
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import os
import re
import signal
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from reknit._utils.errors import UsageError
from reknit.events import ListedHost

from . import host_list

RESOLVE_TIMEOUT = 5.0  # Seconds per host name. The system resolver's own timeout can be 30 seconds.
_CONCURRENT_LOOKUPS = 32
_REFRESH_PER_POLL = 4  # Number of already resolved names that each poll resolves again.
_DIGITS = re.compile(r"\d+")
READ_TIMEOUT = 10.0  # Seconds that a discovery script may run.
MAX_BYTES = 4 << 20


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """The script or file that provides the host list."""

    kind: Literal["script", "file"]
    path: str  # An absolute path.

    def __str__(self) -> str:
        return f"{self.kind}:{self.path}"


def source_of(text: str) -> Source:
    """Parse the value of `--discover`."""
    kind, _, where = text.strip().partition(":")
    where = where.strip()
    if kind not in {"script", "file"} or not where:
        raise UsageError(
            f"invalid host discovery source {text!r}", hint="use script:PATH or file:PATH"
        )
    path = str(Path(where).expanduser().absolute())
    return Source("script", path) if kind == "script" else Source("file", path)


async def read(source: Source, timeout: float = READ_TIMEOUT) -> dict[str, int]:
    """Read the host list of `--discover` from its script or file, and return the worker count of each host.

    Raises `UsageError` if the list cannot be read or is invalid.
    """
    try:
        text = await _run(source.path, timeout) if source.kind == "script" else _file(source.path)
        return host_list.parse(text)
    except UsageError as error:
        raise UsageError(f"{source}: {error}", hint=error.hint) from error


def _file(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise UsageError(
            f"the host file cannot be read: {error.strerror or error}",
            hint="the file must contain one HOST or HOST:SLOTS per line",
        ) from error
    return _decoded(data)


async def _run(path: str, timeout: float) -> str:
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
    try:
        async with asyncio.timeout(timeout):
            out, stderr_bytes = await asyncio.gather(
                _read_limited(process.stdout), _read_limited(process.stderr)
            )
            code = await process.wait()
    except TimeoutError:
        raise UsageError(f"the script timed out after {timeout:g} s", hint=hint) from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if code:
        outcome = (
            f"was killed by {signal.Signals(-code).name}"
            if code < 0
            else f"exited with code {code}"
        )
        last = stderr_bytes.decode(errors="replace").strip().splitlines()[-1:]
        raise UsageError(": ".join([outcome, *last]), hint=hint)
    return _decoded(out)


async def _read_limited(stream: asyncio.StreamReader) -> bytes:
    """Read a subprocess's output until EOF.

    Data beyond `MAX_BYTES` is discarded, so that the process never blocks.
    """
    kept = bytearray()
    while chunk := await stream.read(1 << 16):
        kept += chunk[: max(0, MAX_BYTES + 1 - len(kept))]
    return bytes(kept)


def _decoded(data: bytes) -> str:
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
            found = await loop.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except TimeoutError:
        why = f"timed out after {RESOLVE_TIMEOUT:g} s"
    except (OSError, UnicodeError) as error:  # UnicodeError means that a DNS label is invalid.
        why = error.strerror or str(error) if isinstance(error, OSError) else str(error)
    else:
        return tuple(sorted({str(address[0]) for _, _, _, _, address in found}))
    raise UsageError(
        f"the name {host!r} does not resolve: {why}",
        hint=f"check with `getent hosts {host}` on this machine",
    )


class HostListWatcher:
    """Polls the script or file that lists a job's hosts (`--discover`), and keeps the last valid list."""

    def __init__(self, source: Source, *, own: str = "") -> None:
        self.source = source
        self.hosts: tuple[ListedHost, ...] = ()
        # This machine's external address, added for listed hosts that resolve to loopback.
        self._own = own
        self._known: dict[str, tuple[str, ...]] = {}
        self._problems: dict[str, str] = {}
        self._messages: list[str] = []
        self._turn = 0

    async def poll(self) -> tuple[ListedHost, ...] | None:
        """Read the host list once. Return it if it has changed, and None otherwise."""
        try:
            listed = await read(self.source)
        except UsageError as error:
            consequence = "keeping the previous list" if self.hosts else "no nodes will be drained"
            self._report_problem("", f"{error}; {consequence} ({error.hint})")
            return None
        self._report_resolved("", f"{self.source} can be read again")
        for removed in (self._problems.keys() | self._known.keys()) - listed.keys() - {""}:
            self._problems.pop(removed, None)
            self._known.pop(removed, None)
        semaphore = asyncio.Semaphore(_CONCURRENT_LOOKUPS)
        await asyncio.gather(
            *(self._look_up(host, semaphore) for host in self._names_to_resolve(listed))
        )
        hosts = tuple(
            ListedHost(host=host, slots=slots, addresses=self._known.get(host, ()))
            for host, slots in listed.items()
        )
        if hosts == self.hosts:
            return None
        self.hosts = hosts
        return hosts

    def take_messages(self) -> list[str]:
        """Return and clear the pending messages about host discovery errors and their resolution."""
        news = self._messages
        self._messages = []
        return news

    def _names_to_resolve(self, listed: Iterable[str]) -> list[str]:
        """Return the host names to look up in DNS next: all unresolved names, and a few others to refresh."""
        hosts = list(listed)
        unknown = [host for host in hosts if host not in self._known]
        known = [host for host in hosts if host in self._known]
        self._turn += _REFRESH_PER_POLL
        first = self._turn % max(1, len(known))
        return unknown + (known * 2)[first : first + min(_REFRESH_PER_POLL, len(known))]

    async def _look_up(self, host: str, semaphore: asyncio.Semaphore) -> None:
        known = self._known.get(host, ())
        try:
            async with semaphore:
                found = set(await resolve_host(host))
        except UsageError as error:
            consequence = (
                f"keeping its last address {known[0]}"
                if known
                else "it will match only a node with exactly that name"
            )
            self._report_problem(host, f"{self.source}: {error}; {consequence} ({error.hint})")
            return
        self._report_resolved(host, f"{self.source}: {host} resolves again")
        if self._own and any(_is_loopback(address) for address in found):
            found.add(self._own)
        # A DNS reply may contain only some of a name's addresses. Accumulate them, so that the list
        # stays stable.
        self._known[host] = tuple(sorted(found.union(known)))

    def _report_problem(self, about: str, text: str) -> None:
        # Ignore differences in digits, such as timestamps or PIDs in a script's error message.
        if _DIGITS.sub("#", self._problems.get(about, "")) != _DIGITS.sub("#", text):
            self._problems[about] = text
            self._messages.append(text)

    def _report_resolved(self, about: str, text: str) -> None:
        if self._problems.pop(about, ""):
            self._messages.append(text)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback
