"""Polls the host list of `--discover` from a script or a file, and resolves the names in it.

If a read fails, the last valid list stays in effect. Each change and each problem is reported once:

    watch = Watch(source, own="10.0.0.7")
    while True:
        listed = await watch.look()        # None if the list is unchanged
        for line in watch.news():          # problems that have appeared or disappeared
            …
        await asyncio.sleep(every)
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

from reknit.events import ListedHost
from reknit.runtime.errors import UsageError

from . import host_list

RESOLVE_TIMEOUT = 5.0  # seconds that one name may take; a resolver of its own time-outs can take half a minute
_AT_ONCE = 32  # names that are looked up at the same time
_AGAIN = 4  # names with known addresses that are looked up again with each reading
_DIGITS = re.compile(r"\d+")
READ_TIMEOUT = 10.0  # seconds that a script may take
MOST_BYTES = 4 << 20


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """Where the hosts that shall take part are listed."""

    kind: Literal["script", "file"]
    path: str  # absolute

    def __str__(self) -> str:
        return f"{self.kind}:{self.path}"


def source_of(text: str) -> Source:
    """Read a `--discover`."""
    kind, _, where = text.strip().partition(":")
    where = where.strip()
    if kind not in {"script", "file"} or not where:
        raise UsageError(f"{text!r} is no way to find nodes", hint="write script:PATH or file:PATH")
    path = str(Path(where).expanduser().absolute())
    return Source("script", path) if kind == "script" else Source("file", path)


async def read(source: Source, patience: float = READ_TIMEOUT) -> dict[str, int]:
    """Read the list once, see `host_list.parse`; a UsageError says what is wrong with script, file or line."""
    try:
        said = await _run(source.path, patience) if source.kind == "script" else _file(source.path)
        return host_list.parse(said)
    except UsageError as error:
        raise UsageError(f"{source}: {error}", hint=error.hint) from error


def _file(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            data = file.read(MOST_BYTES + 1)
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror or error}", hint="one HOST or HOST:SLOTS a line") from error
    return _decoded(data)


async def _run(path: str, patience: float) -> str:
    hint = f"it must be executable, print HOST:SLOTS lines and exit with 0 within {patience:g} s; try it by hand"
    try:
        # a session of its own: what it starts can be ended with it, and Ctrl-C is not its
        process = await asyncio.create_subprocess_exec(
            path,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=MOST_BYTES,
            start_new_session=True,
        )
    except OSError as error:
        raise UsageError(f"cannot be run: {error.strerror or error}", hint=hint) from error
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with asyncio.timeout(patience):
            out, complaint = await asyncio.gather(_all(process.stdout), _all(process.stderr))
            code = await process.wait()
    except TimeoutError:
        raise UsageError(f"has not ended within {patience:g} s", hint=hint) from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if code:
        how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"exited with {code}"
        last = complaint.decode(errors="replace").strip().splitlines()[-1:]
        raise UsageError(": ".join([how, *last]), hint=hint)
    return _decoded(out)


async def _all(stream: asyncio.StreamReader) -> bytes:
    """Read to the end; what is too much is read and thrown away, so that the writer does not hang."""
    kept = bytearray()
    while chunk := await stream.read(1 << 16):
        kept += chunk[: max(0, MOST_BYTES + 1 - len(kept))]
    return bytes(kept)


def _decoded(data: bytes) -> str:
    if len(data) > MOST_BYTES:
        raise UsageError(f"holds more than {MOST_BYTES >> 20} MiB", hint="one HOST or HOST:SLOTS a line is enough")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise UsageError(f"is not text: {error.reason} at byte {error.start}", hint="UTF-8 is read") from error


async def addresses_of(host: str) -> tuple[str, ...]:
    """Return all addresses of a host, sorted, each once; a UsageError if it does not resolve, or not in time."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT):
            found = await loop.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except TimeoutError:
        why = f"no answer within {RESOLVE_TIMEOUT:g} s"
    except (OSError, UnicodeError) as error:  # UnicodeError: a label that no DNS name may have
        why = error.strerror or str(error) if isinstance(error, OSError) else str(error)
    else:
        return tuple(sorted({str(address[0]) for _, _, _, _, address in found}))
    raise UsageError(
        f"the name {host!r} does not resolve: {why}", hint=f"`getent hosts {host}` must find it on this machine"
    )


class Watch:
    """Reads one source; keeps what it read last."""

    def __init__(self, source: Source, *, own: str = "") -> None:
        self.source = source
        self.hosts: tuple[ListedHost, ...] = ()
        self._own = own  # this machine's address as others reach it: a listed host that is the loopback here means that
        self._known: dict[str, tuple[str, ...]] = {}
        self._trouble: dict[str, str] = {}
        self._news: list[str] = []
        self._turn = 0

    async def look(self) -> tuple[ListedHost, ...] | None:
        """Read the list once; return it if it differs from the one before."""
        try:
            said = await read(self.source)
        except UsageError as error:
            keeps = "the last list stays" if self.hosts else "nobody is drained for it"
            self._wrong("", f"{error}; {keeps} ({error.hint})")
            return None
        self._right("", f"{self.source} can be read again")
        for gone in (self._trouble.keys() | self._known.keys()) - said.keys() - {""}:
            self._trouble.pop(gone, None)
            self._known.pop(gone, None)
        gate = asyncio.Semaphore(_AT_ONCE)
        await asyncio.gather(*(self._look_up(host, gate) for host in self._due(said)))
        hosts = tuple(
            ListedHost(host=host, slots=slots, addresses=self._known.get(host, ())) for host, slots in said.items()
        )
        if hosts == self.hosts:
            return None
        self.hosts = hosts
        return hosts

    def news(self) -> list[str]:
        """Return what has gone wrong, or is right again, since the last call."""
        news, self._news = self._news, []
        return news

    def _due(self, said: Iterable[str]) -> list[str]:
        """Names to look up: those without an address, and a few of the others in turn."""
        hosts = list(said)
        unknown = [host for host in hosts if host not in self._known]
        known = [host for host in hosts if host in self._known]
        self._turn += _AGAIN
        first = self._turn % max(1, len(known))
        return unknown + (known * 2)[first : first + min(_AGAIN, len(known))]

    async def _look_up(self, host: str, gate: asyncio.Semaphore) -> None:
        known = self._known.get(host, ())
        try:
            async with gate:
                found = set(await addresses_of(host))
        except UsageError as error:
            keeps = f"its last address {known[0]} stays" if known else "it can only be a node of that name"
            self._wrong(host, f"{self.source}: {error}; {keeps} ({error.hint})")
            return
        self._right(host, f"{self.source}: {host} resolves again")
        if self._own and any(_is_loopback(address) for address in found):
            found.add(self._own)
        # A name may have more addresses than one answer holds: a list that changed with each would be told each time.
        self._known[host] = tuple(sorted(found.union(known)))

    def _wrong(self, about: str, text: str) -> None:
        # only another time or process id in what a script says is nothing new
        if _DIGITS.sub("#", self._trouble.get(about, "")) != _DIGITS.sub("#", text):
            self._trouble[about] = text
            self._news.append(text)

    def _right(self, about: str, text: str) -> None:
        if self._trouble.pop(about, ""):
            self._news.append(text)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback
