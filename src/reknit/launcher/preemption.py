"""Watches a file or a cloud metadata service for the notice that this machine will be preempted.

AWS serves spot/instance-action, which is a 404 until there is a notice. Google serves instance/preempted and
instance/maintenance-event. Azure serves scheduledevents for all machines of a scale set. For any other URL, every reply
other than an empty one, 0, false or none is a notice.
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

from reknit.runtime.errors import MALFORMED, UsageError

EVERY = 2.0
"""Seconds between two looks; Google gives 30 of them in all."""
_PATIENCE = 2.0
_AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
_HEADERS = {"Metadata-Flavor": "Google", "Metadata": "true"}  # none of them minds the other's
_AWS = "http://169.254.169.254"
_GOOGLE = "http://metadata.google.internal/computeMetadata/v1/instance"
CLOUDS = {
    "aws": (f"{_AWS}/latest/meta-data/spot/instance-action",),
    "gcp": (f"{_GOOGLE}/preempted", f"{_GOOGLE}/maintenance-event"),
    "azure": ("http://169.254.169.254/metadata/scheduledevents?api-version=2020-07-01",),
}
"""What is asked, by the word that stands for it."""
_LOSES = {
    "Preempt": "takes this machine back",
    "Terminate": "ends this machine",
    "Reboot": "starts this machine again",
    "Redeploy": "moves this machine",
}
"""Azure's events that a process does not survive; Freeze is a pause of seconds."""
_NOTHING = {"", "0", "false", "none", "null"}


class Notices:
    """Looks at a file and at a metadata service, each if it was named.

    Args:
        file: its being there is the notice; what is in its first line is the reason.
        url: `aws`, `gcp`, `azure` or an address.
        say: told, once, that a service does not answer, since a notice would not be heard.
    """

    def __init__(self, file: str, url: str, say: Callable[[str, bool], None]) -> None:
        if url not in CLOUDS and not url.startswith(("http://", "https://")) and url:
            words = ", ".join(CLOUDS)
            raise UsageError(f"--preempt-url {url} is no address", hint=f"http://…, or one of {words}")
        self._file = Path(file).expanduser().absolute() if file else None
        self._urls = CLOUDS.get(url, (url,) if url else ())
        self._say = say
        self._deaf: set[str] = set()
        self._machine = ""

    def check(self) -> None:
        """See that the file is not there yet: nothing should begin on a machine that is given up."""
        if self._file is not None and self._file.exists():
            raise UsageError(
                f"{self._file} is there: it says that this machine is taken away",
                hint="remove it if it is left from an earlier time",
            )

    async def wait(self) -> str:
        """Return the first notice, in words; where nothing was named that is never."""
        while not (said := await self.look()):  # noqa: ASYNC110  (nobody tells us)
            await asyncio.sleep(EVERY)
        return said

    async def look(self) -> str:
        """Return the notice that is there now, empty if there is none."""
        if self._file is not None and os.path.exists(self._file):  # noqa: PTH110 - the other one raises if a mount hiccups
            return _first_line(self._file) or f"{self._file} is there"
        for url in self._urls:
            if said := await asyncio.to_thread(self._ask, url):
                return said
        return ""

    def _ask(self, url: str) -> str:
        try:
            if is_azure(url) and not self._machine:
                self._machine = _get(urljoin(url, _AZURE_NAME))
            said = notice(url, answer, self._machine) if (answer := _get(url, _token(url))) else ""
        except (OSError, HTTPException, *MALFORMED) as error:  # or odd answers
            if url not in self._deaf:
                self._say(f"{url} does not answer as a metadata service: its notice would not be heard ({error})", True)
            self._deaf.add(url)
            return ""
        if url in self._deaf:
            self._deaf.discard(url)
            self._say(f"{url} answers now: its notice will be heard", False)
        return said


def _first_line(file: Path) -> str:
    try:
        return file.read_text(errors="replace").strip().partition("\n")[0][:200]
    except OSError:
        return ""


def _token(url: str) -> Mapping[str, str]:
    """What AWS wants to be shown, asked for each time: one that is kept runs out."""
    if not is_aws(url):
        return {}
    token = _get(urljoin(url, "/latest/api/token"), {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
    return {"X-aws-ec2-metadata-token": token}


def _get(url: str, headers: Mapping[str, str] = {}, method: str = "GET") -> str:
    """Return the answer, empty if there is none (404): not through a proxy, for which it would be another machine's."""
    request = urllib.request.Request(url, headers={**_HEADERS, **headers}, method=method)  # noqa: S310
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=_PATIENCE) as answer:
            text: str = answer.read(1 << 20).decode(errors="replace")
            return text
    except HTTPError as error:
        if error.code == 404:
            return ""
        raise


def is_aws(url: str) -> bool:
    """True where a token must be asked for first (IMDSv2)."""
    return "/latest/meta-data/" in url


def is_azure(url: str) -> bool:
    """True where other machines' events are told too."""
    return "/metadata/scheduledevents" in url


def notice(url: str, answer: str, machine: str = "") -> str:
    """Return why this machine will soon be gone, empty if it will not.

    Args:
        url: what was asked.
        answer: what it said.
        machine: what Azure calls this machine; empty: not known, then each event counts.

    Raises:
        ValueError: the answer has another form than the cloud's.
    """
    answer = answer.strip()
    if is_aws(url):
        told = _record(answer)
        ends = {"stop": "stops this instance", "hibernate": "hibernates this instance"}
        return f"AWS {ends.get(told['action'], 'takes this instance back')}{_at(datetime.fromisoformat(told['time']))}"
    if is_azure(url):
        for event in _record(answer).get("Events", []):
            does = _LOSES.get(event["EventType"])
            if does and (not machine or machine in event.get("Resources", [machine])):
                begins = event.get("NotBefore")
                return f"Azure {does}{_at(parsedate_to_datetime(begins)) if begins else ''}"
        return ""
    if "/computeMetadata/" in url:
        said = {"TRUE": "takes this instance back", "TERMINATE_ON_HOST_MAINTENANCE": "stops this instance: maintenance"}
        return f"Google Cloud {said[answer]}" if answer in said else ""
    return "" if answer.lower() in _NOTHING else f"{url} says: {answer.splitlines()[0][:200]}"


def _record(answer: str) -> dict[str, Any]:
    told = json.loads(answer)
    if not isinstance(told, dict):
        raise ValueError(f"{answer[:100]!r} is no record")  # noqa: TRY004 - the answer is wrong, no argument
    return told


def _at(when: datetime) -> str:
    return f" at {when.astimezone(UTC):%H:%M} UTC"
