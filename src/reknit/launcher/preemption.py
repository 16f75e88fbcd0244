"""Polls a file or a cloud metadata service for a notice that this machine will be preempted.

On AWS, `spot/instance-action` returns HTTP 404 until there is a notice. On Google Cloud,
`instance/preempted` and `instance/maintenance-event` are polled. On Azure, `scheduledevents` lists
the events of all machines in a scale set. For any other URL, a response counts as a notice unless
it is empty, `0`, `false`, `none` or `null`.

A preemption is acted on at once. Maintenance can be announced days ahead, so the node trains until
shortly before it starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import ProxyHandler, Request, build_opener

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import MALFORMED, UsageError
from reknit.config.settings import Settings
from reknit.deploy.control_plane import Notify

POLL_INTERVAL = 2.0  # Google Cloud and Azure give only 30 seconds of notice.
_SHORT_NOTICE_GRACE = 25.0  # What remains of those seconds after a poll and the node's exit.
_MAINTENANCE_MARGIN = 120.0  # For failed polls, the handover of the control plane, and clock skew.
_GOOGLE_GPU_NOTICE = 3600.0  # An instance without GPUs has only a minute before its maintenance.
_GPU_DRIVER = Path("/dev/nvidiactl")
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
_AWS_PATH = "/latest/meta-data/spot/instance-action"
_GOOGLE_PATH = "/computeMetadata/"
_AZURE_PATH = "/metadata/scheduledevents"
_GOOGLE_NO_NOTICE = ("FALSE", "NONE", "MIGRATE_ON_HOST_MAINTENANCE")
_MAX_NOTICE_LENGTH = 200
_NO_NOTICE = {"", "0", "false", "none", "null", "[]", "{}"}


class Notice(NamedTuple):
    """An announcement that this machine will stop."""

    text: str
    not_before: float = 0.0  # The Unix time until which the machine is known to keep running.


def fit_grace_to_notice(settings: Settings) -> Settings:
    """Shorten the default of `--grace` if it would outlast the cloud's preemption notice."""
    url = settings.node.preempt_url
    is_short = url in ("gcp", "azure") or _GOOGLE_PATH in url or _AZURE_PATH in url
    if is_short and not settings.given("grace"):
        return settings.with_value("grace", _SHORT_NOTICE_GRACE, "--preempt-url")
    return settings


class PreemptionWatcher:
    """Polls the file of `--preempt-file` and the service of `--preempt-url`, if they are set."""

    def __init__(self, file: str, url: str, notify: Notify, grace: float) -> None:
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
        # A stop can take two grace periods.
        self._lead_time = 2 * grace + _MAINTENANCE_MARGIN
        self._announced: set[Notice] = set()
        self._machine = ""  # Azure's name for this machine.
        self._past_events: set[str | None] | None = None  # Azure's, as of the first response.
        self._clear_at: dict[str, float] = {}  # When each of Google's URLs last had no notice.
        self._file_thread = BackgroundWriter("preemption-file")
        self._reading: asyncio.Future[str | None] | None = None

    async def wait(self) -> str:
        """Wait for a preemption notice, and return its text."""
        while True:
            if reason := await self.poll():
                return reason
            await asyncio.sleep(POLL_INTERVAL)

    async def poll(self) -> str | None:
        """Return the text of a notice that requires this node to leave now, if there is one."""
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
            for notice in await asyncio.to_thread(self._poll_url, url):
                if notice.not_before <= time.time() + self._lead_time:
                    return notice.text
                if notice not in self._announced:
                    self._announced.add(notice)
                    self._notify(f"{notice.text}; this node leaves {self._lead_time:g} s earlier")
        return None

    def _poll_url(self, url: str) -> list[Notice]:
        read = _read_plain
        if _AWS_PATH in url:
            read = _read_aws
        elif _AZURE_PATH in url:
            read = self._read_azure
        elif _GOOGLE_PATH in url:
            read = self._read_google
        try:
            notices = list(read(url))
        except (OSError, HTTPException, *MALFORMED) as error:
            if url not in self._unreachable:
                self._unreachable.add(url)
                warning = f"failed to poll {url}, so preemption notices may be missed: {error}"
                self._notify(warning, warning=True)
            return []
        if url in self._unreachable:
            self._unreachable.discard(url)
            self._notify(f"{url} is responding again, so preemption notices will be received")
        return notices

    def _read_azure(self, url: str) -> Iterator[Notice]:
        machine = self._machine = self._machine or _request(urljoin(url, _AZURE_NAME))
        events = _parse_object(_request(url))["Events"]
        if self._past_events is None:
            # Azure still lists a reboot for about ten minutes after the machine has returned.
            self._past_events = {
                event.get("EventId")
                for event in events
                if event["EventType"] in ("Reboot", "Redeploy") and not event.get("NotBefore")
            }
        for event in events:
            kind, start = event["EventType"], event.get("NotBefore")  # It is blank once started.
            is_affected = not machine or machine in event.get("Resources", [machine])
            if kind not in _AZURE_EVENTS or not is_affected:
                continue
            text = f"Azure will {kind.lower()} this machine"
            if start:
                at = parsedate_to_datetime(start).timestamp()
                yield Notice(f"{text} at {_format_time(at)}", 0.0 if kind == "Preempt" else at)
            elif event.get("EventId") not in self._past_events:
                yield Notice(text)

    def _read_google(self, url: str) -> Iterator[Notice]:
        requested_at = time.time()
        response = _request(url)
        if response in _GOOGLE_NO_NOTICE:
            self._clear_at[url] = requested_at
        elif response == "TRUE":
            yield Notice("Google Cloud will preempt this instance")
        elif response == "TERMINATE_ON_HOST_MAINTENANCE":
            text = "Google Cloud will stop this instance for maintenance"
            # The response has no time, so a notice that precedes the first poll may be nearly over.
            if url in self._clear_at and _GPU_DRIVER.exists():
                at = self._clear_at[url] + _GOOGLE_GPU_NOTICE
                yield Notice(f"{text} at about {_format_time(at)}", at)
            else:
                yield Notice(text)
        else:
            raise ValueError(f"unexpected response {response[:100]!r}")


def _read_aws(url: str) -> Iterator[Notice]:
    headers = {}
    # IMDSv2 requires a token, which expires. IMDSv1 may be permitted if the token does not arrive.
    with contextlib.suppress(OSError, HTTPException):
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        token = _request(urljoin(url, "/latest/api/token"), lifetime, "PUT")
        headers["X-aws-ec2-metadata-token"] = token
    try:
        fields = _parse_object(_request(url, headers))
    except HTTPError as error:
        if error.code == 401 and not headers:
            raise OSError(
                "AWS requires a token, but none has arrived; in a container, raise the instance's "
                "hop limit (HttpPutResponseHopLimit) to 2"
            ) from error
        if error.code != 404:
            raise
        if not headers:  # Any other server would also reply with 404.
            _request(urljoin(url, "/latest/meta-data/instance-id"))
        return
    action = fields["action"] if fields["action"] in ("stop", "hibernate") else "reclaim"
    at = datetime.fromisoformat(fields["time"]).timestamp()
    yield Notice(f"AWS will {action} this instance at {_format_time(at)}")


def _read_plain(url: str) -> Iterator[Notice]:
    response = _request(url)
    if response.lower() not in _NO_NOTICE:
        yield Notice(f"preemption notice from {url}: {_first_line(response)}")


def _notice_in(file: Path) -> str | None:
    if not os.path.exists(file):  # noqa: PTH110 - Path.exists raises on mount errors
        return None
    with contextlib.suppress(OSError):
        if text := file.read_text(errors="replace").strip():
            return _first_line(text)
    return f"the preemption file {file} exists"


def _first_line(text: str) -> str:
    return text.splitlines()[0][:_MAX_NOTICE_LENGTH]


def _request(url: str, headers: dict[str, str] | None = None, method: str = "GET") -> str:
    request = Request(url, headers=_HEADERS | (headers or {}), method=method)  # noqa: S310
    # A proxy would return the metadata of its own machine.
    with build_opener(ProxyHandler({})).open(request, timeout=_REQUEST_TIMEOUT) as response:
        return str(response.read(1 << 20), errors="replace").strip()


def _parse_object(response: str) -> dict[str, Any]:
    fields = json.loads(response)
    if isinstance(fields, dict):
        return fields
    raise ValueError(f"expected a JSON object, got {response[:100]!r}")


def _format_time(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"
