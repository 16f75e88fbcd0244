"""What the clouds' metadata services say when they take a machine back, put into words. Pure.

AWS: spot/instance-action, a 404 until there is one; Google: instance/preempted and instance/maintenance-event; Azure:
scheduledevents, of all machines of a set. Whatever else is asked says it with any answer that is not empty, 0, false or
none.
"""

from __future__ import annotations

import json
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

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
