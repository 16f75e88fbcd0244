"""Polls a file or a cloud metadata service for a notice that this machine will be preempted.

On AWS, `spot/instance-action` returns HTTP 404 until there is a notice. On Google Cloud,
`instance/preempted` and `instance/maintenance-event` are polled. On Azure, `scheduledevents` lists
the events of all machines in a scale set. For any other URL, a response counts as a notice unless
it is empty, `0`, `false` or `none`.
"""

from __future__ import annotations

import asyncio
import json
import os
import urllib.request
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urljoin

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import MALFORMED, UsageError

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
_NO_NOTICE = {"", "0", "false", "none", "null"}


class PreemptionWatcher:
    """Polls an optional file and an optional cloud metadata service for a preemption notice.

    Args:
        file: Path whose existence signals preemption. Its first line is used as the reason.
        url: `aws`, `gcp`, `azure` or a URL.
        notify: Called with a message when the metadata service becomes unreachable or responds
            again.
    """

    def __init__(self, file: str, url: str, notify: Callable[[str, bool], None]) -> None:
        if url not in CLOUDS and not url.startswith(("http://", "https://")) and url:
            clouds = ", ".join(CLOUDS)
            raise UsageError(
                f"invalid --preempt-url {url}",
                hint=f"use an http:// or https:// URL, or one of {clouds}",
            )
        self._file = Path(file).expanduser().absolute() if file else None
        self._urls = CLOUDS.get(url, (url,) if url else ())
        self._notify = notify
        self._unreachable: set[str] = set()
        self._machine = ""
        self._reader = BackgroundWriter("preemption-file")
        self._reading: asyncio.Future[str] | None = None

    def check(self) -> None:
        """Raise `UsageError` if the preemption file already exists, because no run should start on such a machine."""
        if self._file is not None and self._file.exists():
            raise UsageError(
                f"the preemption file {self._file} already exists",
                hint="remove the file if it is left over from an earlier preemption",
            )

    async def wait(self) -> str:
        """Wait for a preemption notice and return its text.

        Waits forever if no file or URL is configured.
        """
        while not (reason := await self.poll()):  # noqa: ASYNC110 - the sources can only be polled
            await asyncio.sleep(POLL_INTERVAL)
        return reason

    async def poll(self) -> str:
        """Check once for a preemption notice, and return its text, or an empty string if there is none."""
        if self._file is not None and (reason := await self._poll_file(self._file)):
            return reason
        for url in self._urls:
            if reason := await asyncio.to_thread(self._poll_url, url):
                return reason
        return ""

    async def _poll_file(self, file: Path) -> str:
        """Check the preemption file.

        If its file system is slow, a later call returns the result.
        """
        reading = self._reading or asyncio.wrap_future(self._reader.call(lambda: _notice_in(file)))
        self._reading = reading
        await asyncio.wait({reading}, timeout=POLL_INTERVAL)
        if not reading.done():
            return ""
        self._reading = None
        return reading.result()

    def _poll_url(self, url: str) -> str:
        try:
            if is_azure(url) and not self._machine:
                self._machine = _get(urljoin(url, _AZURE_NAME))
            reason = (
                notice(url, response, self._machine) if (response := _get(url, _token(url))) else ""
            )
        except (OSError, HTTPException, *MALFORMED) as error:
            if url not in self._unreachable:
                self._notify(
                    f"failed to poll {url}, so preemption notices may be missed: {error}", True
                )
            self._unreachable.add(url)
            return ""
        if url in self._unreachable:
            self._unreachable.discard(url)
            self._notify(
                f"{url} is responding again, so preemption notices will be received", False
            )
        return reason


def _notice_in(file: Path) -> str:
    if not os.path.exists(file):  # noqa: PTH110 - Path.exists raises on mount errors
        return ""
    return _first_line(file) or f"the preemption file {file} exists"


def _first_line(file: Path) -> str:
    try:
        return file.read_text(errors="replace").strip().partition("\n")[0][:200]
    except OSError:
        return ""


def _token(url: str) -> Mapping[str, str]:
    """Return the IMDSv2 token header for an AWS URL.

    Tokens expire, so a new one is requested each time.
    """
    if not is_aws(url):
        return {}
    token = _get(
        urljoin(url, "/latest/api/token"), {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT"
    )
    return {"X-aws-ec2-metadata-token": token}


def _get(url: str, headers: Mapping[str, str] = {}, method: str = "GET") -> str:
    """Send a request to a cloud metadata service, and return the response body, or an empty string for a 404.

    HTTP proxies are bypassed, because a proxy would return the metadata of its own machine.
    """
    request = urllib.request.Request(url, headers={**_HEADERS, **headers}, method=method)  # noqa: S310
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
    """Return True for Azure's scheduled events URL, which also lists the events of other machines."""
    return "/metadata/scheduledevents" in url


def notice(url: str, response: str, machine: str = "") -> str:
    """Return the preemption notice in a metadata service's response, or an empty string if there is none.

    Args:
        url: The URL that was polled.
        response: The response body.
        machine: Azure's name for this machine. If empty, the events of all machines count.

    Raises:
        ValueError: If the response does not have the format of the cloud provider.
    """
    response = response.strip()
    if is_aws(url):
        fields = _parse_object(response)
        aws_actions = {
            "stop": "will stop this instance",
            "hibernate": "will hibernate this instance",
        }
        aws_action = aws_actions.get(fields["action"], "will reclaim this instance")
        return f"AWS {aws_action}{_at(datetime.fromisoformat(fields['time']))}"
    if is_azure(url):
        for event in _parse_object(response).get("Events", []):
            action = _AZURE_ACTIONS.get(event["EventType"])
            if action and (not machine or machine in event.get("Resources", [machine])):
                not_before = event.get("NotBefore")
                return (
                    f"Azure {action}{_at(parsedate_to_datetime(not_before)) if not_before else ''}"
                )
        return ""
    if "/computeMetadata/" in url:
        actions = {
            "TRUE": "will preempt this instance",
            "TERMINATE_ON_HOST_MAINTENANCE": "will stop this instance for maintenance",
        }
        return f"Google Cloud {actions[response]}" if response in actions else ""
    return (
        ""
        if response.lower() in _NO_NOTICE
        else f"preemption notice from {url}: {response.splitlines()[0][:200]}"
    )


def _parse_object(response: str) -> dict[str, Any]:
    fields = json.loads(response)
    if not isinstance(fields, dict):
        raise ValueError(f"expected a JSON object, got {response[:100]!r}")  # noqa: TRY004 - malformed input
    return fields


def _at(when: datetime) -> str:
    return f" at {when.astimezone(UTC):%H:%M} UTC"
