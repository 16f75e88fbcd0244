"""Parses and formats node labels such as `rack=r7,zone=b`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from reknit._utils.errors import UsageError

# Maximum total size of a node's labels, which must fit in a gossip datagram.
MAX_BYTES = 256
# Set on every node, so that host lists can refer to the node by its host name.
HOSTNAME = "hostname"
# The speed of the node's workers, relative to those on nodes without this label.
SPEED = "speed"
# The labels that describe a node's location, from coarse to fine. Nodes that lack a label are
# grouped together.
LEVELS = ("region", "zone", "rack")
_MIN_SPEED = 1e-6
_MAX_SPEED = 1e6
_KEY = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_VALUE = re.compile(r"[A-Za-z0-9_.:/-]+")


def parse(source: str | Iterable[str] | Mapping[str, object]) -> dict[str, str]:
    """Parse `KEY=VALUE` labels from a comma-separated string, a list of those, or a mapping."""
    if isinstance(source, Mapping):
        parts = [f"{key}={value}" for key, value in source.items()]
    else:
        texts = [source] if isinstance(source, str) else source
        parts = ",".join(texts).split(",")
    labels: dict[str, str] = {}
    for part in map(str.strip, parts):
        if not part:
            continue
        key, _, value = part.partition("=")
        if not (_KEY.fullmatch(key) and _VALUE.fullmatch(value)):
            raise UsageError(
                f"invalid label {part!r}: expected KEY=VALUE", hint="for example, --label rack=r7"
            )
        if labels.setdefault(key, value) != value:
            raise UsageError(
                f"the label {key!r} is set twice: {labels[key]!r} and {value!r}",
                hint="remove one of the values",
            )

    if SPEED in labels and speed_of(labels) is None:
        raise UsageError(
            f"invalid label speed={labels[SPEED]}: expected a positive number "
            f"between {_MIN_SPEED:f} and {_MAX_SPEED:.0f}",
            hint=(
                "use --label speed=0.5 for a node whose workers are half as fast as those on "
                "unlabeled nodes"
            ),
        )
    if len(text_of(labels).encode()) > MAX_BYTES:
        raise UsageError(
            f"the labels exceed {MAX_BYTES} characters in total",
            hint="remove or shorten some labels",
        )
    return labels


def speed_of(labels: Mapping[str, str]) -> float | None:
    """Return the value of the `speed` label, or None if it is missing or invalid."""
    try:
        speed = float(labels.get(SPEED, ""))
    except ValueError:
        return None
    return speed if _MIN_SPEED <= speed <= _MAX_SPEED else None


def text_of(labels: Mapping[str, str]) -> str:
    """Format a node's labels as a sorted, comma-separated string such as `rack=r7,zone=b`."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
