"""NATS subjects of the form `reknit.<job>.<area>.<name>`, and validation of the names used in them."""

from __future__ import annotations

import re

from reknit.runtime.errors import UsageError

from . import AREAS, Event, kind_of

ROOT = "reknit"
LIVE = "live"  # The broker republishes each event under `live.<subject>` after storing it.
MAX_NAME = 64
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")

DATA = f"{ROOT}-data"
"""The NATS subject prefix for large events, which keeps them from being sent to every subscriber of a job."""


def root_of(area: str) -> str:
    """Return the NATS subject prefix for an event category: `reknit-data` for large results, otherwise `reknit`."""
    return DATA if area == "results" else ROOT


STORED_SUBJECTS = tuple(f"{root_of(area)}.*.{area}.>" for area in AREAS if area != "heartbeat")


def valid_name(name: str, what: str) -> str:
    """Check that a job, node or worker name is valid in a NATS subject, and return it.

    Raises:
        UsageError: If the name is empty, is too long, or has characters other than `A-Z a-z 0-9 _ -`.
    """
    if not _NAME.fullmatch(name) or len(name) > MAX_NAME:
        raise UsageError(
            f"{what} {name!r} is not a valid name",
            hint=f"use 1 to {MAX_NAME} characters from A-Z a-z 0-9 _ - and start with a letter or digit",
        )
    return name


def subject_of(job: str, event: Event) -> str:
    """Return the NATS subject on which an event of the given job is published."""
    kind = kind_of(event)
    return f"{root_of(kind.partition('.')[0])}.{job}.{kind}"


def heartbeat_subject(job: str, member: str) -> str:
    """Return the NATS subject on which a worker or node publishes its heartbeats."""
    return f"{ROOT}.{job}.heartbeat.{member}"


def service_subject(service: str, endpoint: str) -> str:
    """Return the NATS subject for requests to an endpoint of a service. Requests are not stored in the event log."""
    return f"{ROOT}-svc.{service}.{endpoint}"


def job_and_area(subject: str) -> tuple[str, str]:
    """Extract the job name and the event category from a NATS subject such as `reknit.<job>.worker.failed`."""
    tokens = subject.removeprefix(f"{LIVE}.").split(".")
    if len(tokens) < 4 or tokens[0] not in (ROOT, DATA):
        raise UsageError(f"{subject!r} is not a reknit event subject")
    return tokens[1], tokens[2]
