"""Polls a file or a cloud metadata service for a notice that this machine will be preempted.

On AWS, `spot/instance-action` returns HTTP 404 until there is a notice. On Google Cloud,
`instance/preempted` and `instance/maintenance-event` are polled. On Azure, `scheduledevents` lists
the events of all machines in a scale set. For any other URL, a response counts as a notice unless
it is empty, `0`, `false`, `none` or `null`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import ProxyHandler, Request, build_opener

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import MALFORMED, UsageError
from reknit.deploy.control_plane import Notify

POLL_INTERVAL = 2.0  # Google Cloud gives only 30 seconds of notice.
_REQUEST_TIMEOUT = 2.0
_AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
# Each cloud ignores the other's header.
_HEADERS = {"Metadata-Flavor": "Google", "Metadata": "true"}
_GOOGLE = "http://metadata.google.internal/computeMetadata/v1/instance"
CLOUDS = {
    "aws": ("http://169.254.169.254/latest/meta-data/spot/instance-action",),
    "gcp": (f"{_GOOGLE}/preempted", f"{_GOOGLE}/maintenance-event"),
    "azure": ("http://169.254.169.254/metadata/scheduledevents?api-version=2020-07-01",),
}
# Freeze is omitted, because it only pauses the machine for seconds.
_AZURE_EVENTS = ("Preempt", "Terminate", "Reboot", "Redeploy")
_AWS_PATH = "/latest/meta-data/"
_AZURE_PATH = "/metadata/scheduledevents"
_GOOGLE_NOTICES = {
    "TRUE": "Google Cloud will preempt this instance",
    "TERMINATE_ON_HOST_MAINTENANCE": "Google Cloud will stop this instance for maintenance",
}
_MAX_NOTICE_LENGTH = 200
_NO_NOTICE = {"", "0", "false", "none", "null"}


class PreemptionWatcher:
    """Polls the file of `--preempt-file` and the service of `--preempt-url`, if they are set."""

    def __init__(self, file: str, url: str, notify: Notify) -> None:
        if url and url not in CLOUDS and not url.startswith(("http://", "https://")):
            raise UsageError(
                f"invalid --preempt-url {url}",
                hint=f"use an http:// or https:// URL, or one of {', '.join(CLOUDS)}",
            )
        self._urls = CLOUDS.get(url, (url,)) if url else ()
        self._file = Path(file).absolute() if file else None
        if self._file and self._file.exists():
            raise UsageError(
                f"the preemption file {self._file} already exists",
                hint="remove the file if it is left over from an earlier preemption",
            )
        self._notify = notify
        self._unreachable: set[str] = set()
        self._machine = ""  # Azure's name for this machine.
        self._file_thread = BackgroundWriter("preemption-file")
        self._reading: asyncio.Future[str | None] | None = None

    async def wait(self) -> str:
        """Wait for a preemption notice, and return its text."""
        while True:
            if reason := await self.poll():
                return reason
            await asyncio.sleep(POLL_INTERVAL)

    async def poll(self) -> str | None:
        """Return the text of the preemption notice, if there is one."""
        if file := self._file:
            # If the file system is slow, a later call returns the result of the same read.
            reading = self._reading = self._reading or asyncio.wrap_future(
                self._file_thread.call(lambda: _notice_in(file))
            )
            await asyncio.wait({reading}, timeout=POLL_INTERVAL)
            if reading.done():
                self._reading = None
                if reason := reading.result():
                    return reason
        for url in self._urls:
            if reason := await asyncio.to_thread(self._poll_url, url):
                return reason
        return None

    def _poll_url(self, url: str) -> str | None:
        try:
            headers = {}
            if _AWS_PATH in url:  # IMDSv2 requires a token, which expires.
                lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
                token = _request(urljoin(url, "/latest/api/token"), lifetime, "PUT")
                headers["X-aws-ec2-metadata-token"] = token
            elif _AZURE_PATH in url and not self._machine:
                self._machine = _request(urljoin(url, _AZURE_NAME), {})
            response = _request(url, headers)
            reason = notice(url, response, self._machine) if response else None
        except (OSError, HTTPException, *MALFORMED) as error:
            if url not in self._unreachable:
                self._unreachable.add(url)
                warning = f"failed to poll {url}, so preemption notices may be missed: {error}"
                self._notify(warning, warning=True)
            return None
        if url in self._unreachable:
            self._unreachable.discard(url)
            self._notify(f"{url} is responding again, so preemption notices will be received")
        return reason


def _notice_in(file: Path) -> str | None:
    if not os.path.exists(file):  # noqa: PTH110 - Path.exists raises on mount errors
        return None
    with contextlib.suppress(OSError):
        if text := file.read_text(errors="replace").strip():
            return _first_line(text)
    return f"the preemption file {file} exists"


def _first_line(text: str) -> str:
    return text.splitlines()[0][:_MAX_NOTICE_LENGTH]


def _request(url: str, headers: dict[str, str], method: str = "GET") -> str:
    request = Request(url, headers=_HEADERS | headers, method=method)  # noqa: S310
    try:
        # A proxy would return the metadata of its own machine.
        with build_opener(ProxyHandler({})).open(request, timeout=_REQUEST_TIMEOUT) as response:
            return str(response.read(1 << 20), errors="replace")
    except HTTPError as error:
        if error.code == 404:
            return ""
        raise


def notice(url: str, response: str, machine: str = "") -> str | None:
    """Return the notice in a response. Without Azure's name for the `machine`, all events count."""
    response = response.strip()
    if _AWS_PATH in url:
        fields = _parse_object(response)
        action = fields["action"] if fields["action"] in ("stop", "hibernate") else "reclaim"
        deadline = _format_deadline(datetime.fromisoformat(fields["time"]))
        return f"AWS will {action} this instance{deadline}"
    if _AZURE_PATH in url:
        for event in _parse_object(response).get("Events", []):
            kind = event["EventType"]
            if kind in _AZURE_EVENTS and (
                not machine or machine in event.get("Resources", [machine])
            ):
                start = event.get("NotBefore")
                deadline = _format_deadline(parsedate_to_datetime(start)) if start else ""
                return f"Azure will {kind.lower()} this machine{deadline}"
        return None
    if "/computeMetadata/" in url:
        return _GOOGLE_NOTICES.get(response)
    if response.lower() in _NO_NOTICE:
        return None
    return f"preemption notice from {url}: {_first_line(response)}"


def _parse_object(response: str) -> dict[str, Any]:
    fields = json.loads(response)
    if isinstance(fields, dict):
        return fields
    raise ValueError(f"expected a JSON object, got {response[:100]!r}")


def _format_deadline(when: datetime) -> str:
    return f" at {when.astimezone(UTC):%H:%M} UTC"
