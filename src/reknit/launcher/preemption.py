"""The warning before the end: a file or a metadata service says that this machine is taken away soon."""

from __future__ import annotations

import asyncio
import os
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urljoin

from reknit.runtime.errors import MALFORMED, UsageError

from . import parse_cloud_notices

EVERY = 2.0
"""Seconds between two looks; Google gives 30 of them in all."""
_PATIENCE = 2.0
_AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
_HEADERS = {"Metadata-Flavor": "Google", "Metadata": "true"}  # none of them minds the other's


class Notices:
    """Looks at a file and at a metadata service, each if it was named.

    Args:
        file: its being there is the notice; what is in its first line is the reason.
        url: `aws`, `gcp`, `azure` or an address.
        say: told, once, that a service does not answer, since a notice would not be heard.
    """

    def __init__(self, file: str, url: str, say: Callable[[str, bool], None]) -> None:
        if url not in parse_cloud_notices.CLOUDS and not url.startswith(("http://", "https://")) and url:
            words = ", ".join(parse_cloud_notices.CLOUDS)
            raise UsageError(f"--preempt-url {url} is no address", hint=f"http://…, or one of {words}")
        self._file = Path(file).expanduser().absolute() if file else None
        self._urls = parse_cloud_notices.CLOUDS.get(url, (url,) if url else ())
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
            if parse_cloud_notices.is_azure(url) and not self._machine:
                self._machine = _get(urljoin(url, _AZURE_NAME))
            said = parse_cloud_notices.notice(url, answer, self._machine) if (answer := _get(url, _token(url))) else ""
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
    if not parse_cloud_notices.is_aws(url):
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
