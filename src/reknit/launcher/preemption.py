"""Polls a file or a cloud metadata service for a notice that this machine will be preempted.

On AWS, `spot/instance-action` returns HTTP 404 until there is a notice. On Google Cloud,
`instance/preempted` and `instance/maintenance-event` are polled. On Azure, `scheduledevents` lists
the events of all machines in a scale set. For any other URL, a response counts as a notice unless
it is empty, `0`, `false`, `none` or `null`.
"""

from __future__ import annotations

import asyncio
import json
import os
import urllib.request
from collections.abc import Mapping
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urljoin

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import MALFORMED, UsageError
from reknit.deploy.control_plane import Notify

POLL_INTERVAL = 2.0
"""Seconds between polls. Google Cloud gives only 30 seconds of notice."""
_REQUEST_TIMEOUT = 2.0
_AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
# Each cloud ignores the other's header.
_HEADERS = {"Metadata-Flavor": "Google", "Metadata": "true"}
_AWS = "http://169.254.169.254"
_GOOGLE = "http://metadata.google.internal/computeMetadata/v1/instance"
CLOUDS = {
    "aws": (f"{_AWS}/latest/meta-data/spot/instance-action",),
    "gcp": (f"{_GOOGLE}/preempted", f"{_GOOGLE}/maintenance-event"),
    "azure": ("http://169.254.169.254/metadata/scheduledevents?api-version=2020-07-01",),
}
"""The metadata URLs to poll, by cloud name."""
_AZURE_ACTIONS = {
    "Preempt": "will preempt this machine",
    "Terminate": "will terminate this machine",
    "Reboot": "will reboot this machine",
    "Redeploy": "will redeploy this machine",
}
"""Azure events that terminate all processes.

Freeze is omitted, because it only pauses the machine for seconds.
"""
_AWS_ACTIONS = {"stop": "will stop this instance", "hibernate": "will hibernate this instance"}
_GOOGLE_NOTICES = {
    "TRUE": "Google Cloud will preempt this instance",
    "TERMINATE_ON_HOST_MAINTENANCE": "Google Cloud will stop this instance for maintenance",
}
_MAX_NOTICE_LENGTH = 200
_NO_NOTICE = {"", "0", "false", "none", "null"}


class PreemptionWatcher:
    """Polls an optional file and an optional cloud metadata service for a preemption notice.

    Args:
        file: Path whose existence signals preemption. Its first line is used as the reason.
        url: `aws`, `gcp`, `azure` or a URL.
        notify: Called with a message when the metadata service becomes unreachable or responds
            again.
    """

    def __init__(self, file: str, url: str, notify: Notify) -> None:
        self._urls = _urls_to_poll(url)
        self._file = Path(file).expanduser().absolute() if file else None
        self._notify = notify
        self._unreachable: set[str] = set()
        self._machine: str | None = None  # Azure's name for this machine.
        self._file_thread = BackgroundWriter("preemption-file")
        self._reading: asyncio.Future[str | None] | None = None

    def check(self) -> None:
        """Raise `UsageError` if the preemption file exists before the run has started."""
        if self._file is not None and self._file.exists():
            raise UsageError(
                f"the preemption file {self._file} already exists",
                hint="remove the file if it is left over from an earlier preemption",
            )

    async def wait(self) -> str:
        """Wait for a preemption notice and return its text.

        Waits forever if no file or URL is configured.
        """
        while True:
            if reason := await self.poll():
                return reason
            await asyncio.sleep(POLL_INTERVAL)

    async def poll(self) -> str | None:
        """Check once for a preemption notice, and return its text if there is one."""
        if self._file is not None:
            reason = await self._poll_file(self._file)
            if reason:
                return reason
        for url in self._urls:
            if reason := await asyncio.to_thread(self._poll_url, url):
                return reason
        return None

    async def _poll_file(self, file: Path) -> str | None:
        """Check the preemption file.

        If its file system is slow, a later call returns the result.
        """
        if self._reading is None:
            self._reading = asyncio.wrap_future(self._file_thread.call(lambda: _notice_in(file)))
        reading = self._reading
        await asyncio.wait({reading}, timeout=POLL_INTERVAL)
        if not reading.done():
            return None
        self._reading = None
        return reading.result()

    def _poll_url(self, url: str) -> str | None:
        try:
            if is_azure(url) and not self._machine:
                self._machine = _request(urljoin(url, _AZURE_NAME))
            response = _request(url, _token_header(url))
            reason = notice(url, response, self._machine) if response else None
        except (OSError, HTTPException, *MALFORMED) as error:
            if url not in self._unreachable:
                self._notify(
                    f"failed to poll {url}, so preemption notices may be missed: {error}",
                    warning=True,
                )
            self._unreachable.add(url)
            return None

        if url in self._unreachable:
            self._unreachable.discard(url)
            self._notify(f"{url} is responding again, so preemption notices will be received")
        return reason


def _urls_to_poll(url: str) -> tuple[str, ...]:
    if not url:
        return ()
    if url in CLOUDS:
        return CLOUDS[url]
    if url.startswith(("http://", "https://")):
        return (url,)
    raise UsageError(
        f"invalid --preempt-url {url}",
        hint=f"use an http:// or https:// URL, or one of {', '.join(CLOUDS)}",
    )


def _notice_in(file: Path) -> str | None:
    if not os.path.exists(file):  # noqa: PTH110 - Path.exists raises on mount errors
        return None
    return _first_line(file) or f"the preemption file {file} exists"


def _first_line(file: Path) -> str:
    try:
        text = file.read_text(errors="replace")
    except OSError:
        return ""
    line, _, _ = text.strip().partition("\n")
    return line[:_MAX_NOTICE_LENGTH]


def _token_header(url: str) -> Mapping[str, str]:
    """Return the IMDSv2 token header for an AWS URL.

    Tokens expire, so a new one is requested each time.
    """
    if not is_aws(url):
        return {}
    token = _request(
        urljoin(url, "/latest/api/token"), {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT"
    )
    return {"X-aws-ec2-metadata-token": token}


def _request(url: str, headers: Mapping[str, str] = {}, method: str = "GET") -> str:
    """Return the response body of a cloud metadata service, which is empty for HTTP 404.

    HTTP proxies are bypassed, because a proxy would return the metadata of its own machine.
    """
    all_headers = {**_HEADERS, **headers}
    request = urllib.request.Request(url, headers=all_headers, method=method)  # noqa: S310
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=_REQUEST_TIMEOUT) as response:
            text: str = response.read(1 << 20).decode(errors="replace")
            return text
    except HTTPError as error:
        if error.code == 404:
            return ""
        raise


def is_aws(url: str) -> bool:
    """Return True for an AWS metadata URL, which requires a token (IMDSv2)."""
    return "/latest/meta-data/" in url


def is_azure(url: str) -> bool:
    """Return True for Azure's scheduled events URL, which also covers other machines."""
    return "/metadata/scheduledevents" in url


def notice(url: str, response: str, machine: str | None = None) -> str | None:
    """Return the preemption notice in a metadata service's response, if there is one.

    Args:
        url: The URL that was polled.
        response: The response body.
        machine: Azure's name for this machine. Without it, the events of all machines count.

    Raises:
        ValueError: If the response does not have the format of the cloud provider.
    """
    response = response.strip()
    if is_aws(url):
        fields = _parse_object(response)
        action = _AWS_ACTIONS.get(fields["action"], "will reclaim this instance")
        deadline = datetime.fromisoformat(fields["time"])
        return f"AWS {action}{_format_deadline(deadline)}"
    if is_azure(url):
        return _azure_notice(response, machine)
    if "/computeMetadata/" in url:
        return _GOOGLE_NOTICES.get(response)
    if response.lower() in _NO_NOTICE:
        return None
    first_line = response.splitlines()[0]
    return f"preemption notice from {url}: {first_line[:_MAX_NOTICE_LENGTH]}"


def _azure_notice(response: str, machine: str | None) -> str | None:
    for event in _parse_object(response).get("Events", []):
        action = _AZURE_ACTIONS.get(event["EventType"])
        if action is None:
            continue
        if machine and machine not in event.get("Resources", [machine]):
            continue
        if not_before := event.get("NotBefore"):
            action += _format_deadline(parsedate_to_datetime(not_before))
        return f"Azure {action}"
    return None


def _parse_object(response: str) -> dict[str, Any]:
    fields = json.loads(response)
    if isinstance(fields, dict):
        return fields
    raise ValueError(f"expected a JSON object, got {response[:100]!r}")


def _format_deadline(when: datetime) -> str:
    return f" at {when.astimezone(UTC):%H:%M} UTC"
