"""Who is told of alerts, as the environment says."""

from __future__ import annotations

from collections.abc import Mapping

from reknit.runtime.errors import UsageError
from reknit.runtime.wording import did_you_mean

from .command import running
from .formats import FORMATS, format_for
from .notice import SEVERITIES
from .sender import Sender
from .webhook import posting

WEBHOOK = "REKNIT_ALERT_WEBHOOK"
FORMAT = "REKNIT_ALERT_FORMAT"
COMMAND = "REKNIT_ALERT_COMMAND"
SEVERITY = "REKNIT_ALERT_SEVERITY"
GROUP = "REKNIT_ALERT_GROUP"
WAIT = 5.0


def recipients(env: Mapping[str, str]) -> list[Sender]:
    """Return a sender for the webhook and one for the command, where they are set; a UsageError names a wrong value."""
    url, command = env.get(WEBHOOK, ""), env.get(COMMAND, "")
    if url and not url.startswith(("http://", "https://")):
        raise UsageError(f"{WEBHOOK} is {url!r}", hint="it must begin with http:// or https://")
    name = _one_of(env, FORMAT, tuple(FORMATS), format_for(url))
    severities = SEVERITIES[SEVERITIES.index(_one_of(env, SEVERITY, SEVERITIES, "info")) :]
    wait = _seconds(env)
    found = []
    if url:
        format_ = FORMATS[name]
        found.append(
            Sender(
                "webhook",
                posting(url, format_),
                wait=(wait if format_.waits else 0.0) if format_.together else None,
                severities=severities,
                renewed=format_.renewed,
            )
        )
    if command:
        found.append(Sender("command", running(command), wait=wait, severities=severities))
    return found


def _one_of(env: Mapping[str, str], name: str, known: tuple[str, ...], default: str) -> str:
    said = env.get(name, "") or default
    if said not in known:
        raise UsageError(f"{name} is {said!r}", hint=did_you_mean(said, known, "it may be"))
    return said


def _seconds(env: Mapping[str, str]) -> float:
    said = env.get(GROUP, "")
    try:
        seconds = float(said) if said else WAIT
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= 3600:
        raise UsageError(f"{GROUP} is {said!r}", hint="seconds, 0 to 3600, in which alerts are told together")
    return seconds
