"""Kinds of values that settings have: each turns what was said into the value, or raises `Unfit`."""

from __future__ import annotations

import dataclasses
import re
import signal
from collections.abc import Callable
from typing import Any

from reknit.events.subjects import valid_name
from reknit.runtime.errors import UsageError

from . import scaling_goal
from .discovery import labels
from .discovery.read_hosts import source_of

Parse = Callable[
    [Any], Any
]  # takes what a flag, the environment or a file says and returns the value, or raises why not


MOST = 2**31 - 1  # largest whole number that is taken: what is beyond it is a slip, and would not travel


class Unfit(Exception):
    """A value is not of its setting's kind; the text goes on from the setting's name."""


class Named(Unfit):
    """The same, of a value whose part that does not fit the text names already."""


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSpan:
    """How many nodes a job needs and takes: torchrun's `--nnodes MIN:MAX`."""

    least: int = 1
    most: int = 1

    def __str__(self) -> str:
        return str(self.least) if self.least == self.most else f"{self.least}:{self.most}"


ONE_NODE = NodeSpan()


def whole(least: int) -> Parse:
    """A whole number of at least so much."""

    def parse(value: Any) -> int:
        number = None
        if isinstance(value, int) and not isinstance(value, bool):
            number = value
        elif isinstance(value, str) and re.fullmatch(r"[+-]?\d+", value.strip()):
            number = int(value)
        if number is None or number < least:
            raise Unfit(f"must be a whole number of at least {least}")
        if number > MOST:
            raise Unfit(f"must be at most {MOST}")
        return number

    return parse


def number(least: float, *, above: bool = False) -> Parse:
    """A finite number of at least so much, or above it."""

    def parse(value: Any) -> float:
        said = f"must be a number {'above' if above else 'of at least'} {least:g}"
        if isinstance(value, bool) or not isinstance(value, int | float | str):
            raise Unfit(said)
        try:
            number = float(value)
        except ValueError:
            raise Unfit(said) from None
        if not (least < number if above else least <= number) or number == float("inf"):
            raise Unfit(said)
        return number

    return parse


def share(value: Any) -> float:
    """A part of the whole, at most a half: 1% or 0.01."""
    said = str(value).strip()
    try:
        part = number(0)(said.removesuffix("%")) / (100 if said.endswith("%") else 1)
    except Unfit:
        part = 1.0
    if part > 0.5:
        raise Unfit("must be a share of at most 50%, such as 1%")
    return float(part)


def goal_of_metric(value: Any) -> str:
    """The name of a metric, with `min:` or `max:` before it; of a loss less is better."""
    said = text(value).strip()
    if said.endswith("loss") and ":" not in said:
        return f"min:{said}"
    if said and not re.fullmatch(r"(min|max):.+", said):
        raise Unfit("must say whether less of it is better or more, as in min:perplexity or max:accuracy")
    return said


def run_to_resume(value: Any) -> str:
    """One of `auto`, `latest` and `never`, or the ID of a run."""
    if not isinstance(value, str) or not re.fullmatch(r"auto|latest|never|\d{8}-\d{6}-[0-9a-f]+", value):
        raise Unfit("must be auto, latest, never or a run ID from `reknit checkpoints ls`")
    return value


def duration(value: Any) -> float:
    """A length of time in seconds, said as people do: 30s, 10m, 2h, 1d."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", str(value).strip())
    if found is None and str(value).strip() != "0":
        raise Unfit("must be a time such as 30s, 10m, 2h or 1d")
    return float(found[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86400}[found[2]] if found else 0.0


def text(value: Any) -> str:
    """Any text."""
    if not isinstance(value, str):
        raise Unfit("must be text")
    return value


def folder(value: Any) -> str:
    """A folder, or the address of one in an object store."""
    return text(value).removeprefix("file://")


def yes_or_no(value: Any) -> bool:
    """True or false, also as people write it."""
    if isinstance(value, bool):
        return value
    known = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
    try:
        return known[str(value).strip().lower()]
    except KeyError:
        raise Unfit("must be true or false") from None


def one_of(*words: str, **gone: str) -> Parse:
    """One of these words; `gone` says of words that once were taken what to use instead."""

    def parse(value: Any) -> str:
        if value in gone:
            raise Named(f"{value} is gone: {gone[value]}")
        if value not in words:
            raise Unfit(f"must be {' or '.join(words)}")
        return str(value)

    return parse


def span(value: Any) -> NodeSpan:
    """MIN:MAX nodes, or one number."""
    if isinstance(value, NodeSpan):
        return value
    match = re.fullmatch(r"(\d+)(?::(\d+))?", str(value).strip())
    if not match:
        raise Unfit("must be a number of nodes or MIN:MAX, as in 1:4")
    least, most = int(match[1]), int(match[2] or match[1])
    if least < 1:
        raise Unfit("must be at least 1")
    if least > most:
        raise Unfit(f"has a minimum ({least}) above its maximum ({most})")
    return NodeSpan(least, most)


def workers(value: Any) -> int | str:
    """A number of workers, or a word that torch converts into one: auto, cpu or a device type."""
    if isinstance(value, str) and value.strip().isalpha():
        return value.strip().lower()
    try:
        return int(whole(1)(value))
    except Unfit:
        raise Unfit("must be a whole number of at least 1, or auto, cpu, gpu or xpu") from None


def matching(pattern: str, expected: str) -> Parse:
    """Text that matches a regular expression. ``expected`` describes the format in the error message."""

    def parse(value: Any) -> str:
        if not re.fullmatch(pattern, str(value).strip()):
            raise Unfit(f"must be {expected}")
        return str(value).strip()

    return parse


streams = matching(r"[0-3]?|\d+:[0-3](,\d+:[0-3])*", "0, 1, 2 or 3, or a list of LOCAL_RANK:VALUE such as 0:1,1:3")


def signal_names(value: Any) -> str:
    """A comma-separated list of signals that a process can handle."""
    names = several(value)
    if not set(names) <= signal.Signals.__members__.keys() - {"SIGKILL", "SIGSTOP"}:
        raise Unfit("must list signals that a process can handle, such as SIGTERM,SIGUSR1")
    return ",".join(names)


def port(value: Any) -> int:
    """A port number; 0: any."""
    try:
        number = int(whole(0)(value))
    except Unfit:
        number = -1
    if not 0 <= number <= 65535:
        raise Unfit("must be a port number, 0 to 65535")
    return number


def name(what: str, longest: int = 0) -> Parse:
    """A name that may be part of a subject; empty: none."""

    def parse(value: Any) -> str:
        name = text(value)
        if name:
            try:
                valid_name(name, what)
            except UsageError as error:
                raise Unfit(f"is not a valid name: {error.hint}") from None
            if longest and len(name) > longest:
                raise Unfit(f"is too long: at most {longest} characters")
        return name

    return parse


def several(value: Any) -> list[str]:
    """Texts of a flag that may be given again, of one text with commas, or of a list in a file."""
    values = list(value) if isinstance(value, list | tuple) else [value]
    if not all(isinstance(v, str) for v in values):
        raise Unfit("must be text, or a list of texts")
    return [part.strip() for text in values for part in text.split(",") if part.strip()]


def labels_text(value: Any) -> str:
    """Labels, as `config.discovery.labels` writes them."""
    return labels.text_of(labels.parse(value if isinstance(value, dict) else several(value)))


def goal_text(value: Any) -> str:
    """A goal of the number of workers, as `config.scaling_goal` writes it."""
    return scaling_goal.text_of(scaling_goal.parse(",".join(several(value))))


def source_text(value: Any) -> str:
    """Where a list of hosts is."""
    return str(source_of(text(value))) if value else ""
