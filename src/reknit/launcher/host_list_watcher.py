"""Reads the host list of `--discover` from a script or a file, and resolves the names in it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import socket
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE

from reknit._utils.errors import UsageError
from reknit.checkpoint.storage import in_thread
from reknit.config.hosts import HostSource, parse_host_list
from reknit.config.limits import MAX_FILE_BYTES
from reknit.config.text_files import decode_text, read_text
from reknit.deploy.control_plane import Notify
from reknit.deploy.local_addresses import is_loopback
from reknit.events import ListedHost
from reknit.job.status.text import signal_name

_POLL_INTERVAL = 2.0
_RESOLVE_TIMEOUT = 5.0  # The system resolver's own timeout can be 30 seconds.
_CONCURRENT_LOOKUPS = 32
_STDOUT, _STDERR = 1, 2
_REFRESH_PER_POLL = 4  # The number of known names that each poll resolves again.
_WHOLE_LIST = ""  # The subject of a problem that concerns the list instead of one host.


class HostListWatcher:
    """Keeps the last valid host list, and reports each problem once."""

    def __init__(self, source: HostSource, notify: Notify, own_address: str = "") -> None:
        self.hosts: tuple[ListedHost, ...] = ()
        self._source = source
        self._notify = notify
        self._own_address = own_address  # Added to the hosts that resolve to loopback.
        self._addresses: dict[str, tuple[str, ...]] = {}  # The least recent lookup is first.
        self._problems: dict[str, str] = {}
        self._lookups = asyncio.Semaphore(_CONCURRENT_LOOKUPS)

    async def changes(
        self, published: Sequence[ListedHost]
    ) -> AsyncIterator[tuple[ListedHost, ...]]:
        """Yield the first list unless it is already `published`, and then each change.

        Nodes that see different lists therefore do not overwrite each other forever.
        """
        while True:
            try:
                if hosts := await self.poll():
                    if _slots(hosts) != _slots(published):
                        yield hosts
                    published = ()
            except Exception as error:  # noqa: BLE001 - polling must continue
                self._notify(
                    f"failed to read the host list {self._source}: {error!r}", warning=True
                )
            await asyncio.sleep(_POLL_INTERVAL)

    async def poll(self) -> tuple[ListedHost, ...] | None:
        """Read the host list once, and return it if it has changed."""
        try:
            listed = await read(self._source)
        except UsageError as error:
            consequence = "keeping the previous list" if self.hosts else "no nodes will be drained"
            self._report_problem(_WHOLE_LIST, f"{error}; {consequence} ({error.hint})")
            return None
        self._report_resolved(_WHOLE_LIST, f"{self._source} can be read again")

        known = self._addresses
        for removed in known.keys() - listed.keys():
            del known[removed]
            self._problems.pop(removed, None)
        unresolved = [host for host in listed if not known.get(host)]
        resolved = [host for host in known if known[host]]
        await asyncio.gather(*map(self._look_up, unresolved + resolved[:_REFRESH_PER_POLL]))
        hosts = tuple(
            ListedHost(host=host, slots=slots, addresses=known[host])
            for host, slots in listed.items()
        )
        if hosts == self.hosts:
            return None
        self.hosts = hosts
        return hosts

    async def _look_up(self, host: str) -> None:
        # A DNS reply may contain only some addresses. Accumulating them keeps the list stable.
        addresses = self._addresses.pop(host, ())
        try:
            async with self._lookups:
                addresses += await resolve_host(host)
            self._report_resolved(host, f"{self._source}: {host} resolves again")
        except UsageError as error:
            consequence = "it will match only a node with exactly that name"
            if addresses:
                consequence = f"keeping its known addresses: {', '.join(addresses)}"
            self._report_problem(host, f"{self._source}: {error}; {consequence} ({error.hint})")
        if self._own_address and any(map(is_loopback, addresses)):
            addresses += (self._own_address,)
        self._addresses[host] = tuple(sorted(set(addresses)))

    def _report_problem(self, subject: str, text: str) -> None:
        pattern = re.sub(r"\d+", "#", text)  # A script's error may contain a time or a PID.
        if self._problems.get(subject) != pattern:
            self._problems[subject] = pattern
            self._notify(f"hosts: {text}", warning=True)

    def _report_resolved(self, subject: str, text: str) -> None:
        if self._problems.pop(subject, ""):
            self._notify(f"hosts: {text}", warning=True)


def _slots(hosts: Sequence[ListedHost]) -> dict[str, int]:
    return {entry.host: entry.slots for entry in hosts}


async def read(source: HostSource, timeout: float = 10.0) -> dict[str, int]:
    """Return each host's workers, or raise `UsageError`. `timeout` applies only to a script."""
    if source.kind == "file":
        hint = "the file must contain one HOST or HOST:SLOTS per line"
        # Its file system may hang.
        text = await in_thread(read_text, Path(source.path), "the host list", hint)
    try:
        if source.kind == "script":
            text = decode_text(await _run_script(source.path, timeout), "the host list")
        return parse_host_list(text)
    except UsageError as error:
        raise UsageError(f"{source}: {error}", hint=error.hint) from error


class _Script(asyncio.SubprocessProtocol):
    """Collects a script's output, and discards excessive data."""

    def __init__(self) -> None:
        self.output = {_STDOUT: b"", _STDERR: b""}
        self.exited = asyncio.Event()
        self.closed = asyncio.Event()  # The script has exited, and no child holds its pipes.

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if len(self.output[fd]) <= MAX_FILE_BYTES:
            self.output[fd] += data

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.closed.set()


async def _run_script(path: str, timeout: float) -> bytes:
    hint = (
        "the script must be executable, print HOST:SLOTS lines and exit with code 0 within "
        f"{timeout:g} s; run it manually to check"
    )
    try:
        # A new session lets us kill the script's children too, and shields the script from Ctrl-C.
        transport, script = await asyncio.get_running_loop().subprocess_exec(
            _Script, path, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, start_new_session=True
        )
    except OSError as error:
        raise UsageError(f"the script cannot be run: {error.strerror}", hint=hint) from error
    with contextlib.closing(transport):
        try:
            async with asyncio.timeout(timeout):
                await script.closed.wait()
        except TimeoutError:
            raise UsageError(f"the script timed out after {timeout:g} s", hint=hint) from None
        finally:
            if not script.closed.is_set():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(transport.get_pid(), signal.SIGKILL)
                await script.exited.wait()  # A child in another session may keep the pipes open.
    code = transport.get_returncode()
    if not code:
        return script.output[_STDOUT]
    message = f"exited with code {code}" if code > 0 else f"was killed by {signal_name(code)}"
    if lines := script.output[_STDERR].decode(errors="replace").strip().splitlines():
        message += f": {lines[-1]}"
    raise UsageError(message, hint=hint)


async def resolve_host(host: str) -> tuple[str, ...]:
    """Return the sorted addresses of a host, or raise `UsageError`."""
    try:
        async with asyncio.timeout(_RESOLVE_TIMEOUT):
            results = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
        return tuple(sorted({str(address[0]) for *_, address in results}))
    except TimeoutError:
        cause = f"timed out after {_RESOLVE_TIMEOUT:g} s"
    except OSError as error:
        cause = error.strerror or str(error)
    except UnicodeError as error:  # A DNS label is invalid.
        cause = str(error)
    raise UsageError(
        f"the name {host!r} does not resolve: {cause}",
        hint=f"check with `getent hosts {host}` on this machine",
    )
