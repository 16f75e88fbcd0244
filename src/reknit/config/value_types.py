"""The types of settings and command-line values, and their validation.

A type is `str`, `bool`, a `Literal`, `int` or `float`, which accept no negative numbers, or an
`Annotated` type with `msgspec.Meta` constraints. The description in `Meta` completes the error
message "NAME must be ...". Functions after `Meta` prepare the value before msgspec validates it.
Whitespace around a value is removed first, unless its type is `Verbatim`. The types that
`RunOptions` needs are in `reknit.events.options`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
import signal
from collections.abc import Sequence
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec
from msgspec import Meta

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_node_counts, quote_briefly
from reknit.events import StepRanges
from reknit.events.options import NonNegativeFloat, integers
from reknit.events.subjects import MAX_NAME

from .hosts import MAX_PORT, format_labels, parse_labels, source_of
from .limits import MAX_NODES, MAX_PROCESSES_PER_NODE, MAX_THREADS, MAX_VALUE_LENGTH
from .paths import parse_path

# The longest node name. A worker is called `<node>-<number>`, which must be a valid name too.
MAX_NODE_NAME_LENGTH = 56
_BOOLEANS = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_DEFAULT_EFFICIENCY = 0.8
_GOAL_HINT = (
    "use a goal such as efficiency=0.8,max=16; prefix it with `act,` to scale automatically"
)


class InvalidValueError(ValueError):
    """A value does not match its type. The message starts with "must be"."""


def convert(value: Any, kind: Any) -> Any:
    """Convert a value from a flag, an environment variable or a TOML file to the type ``kind``.

    Raises:
        InvalidValueError: If the value does not match the type.
        UsageError: If the type has its own parser, as node labels do, and that parser rejects the
            value.
    """
    if len(str(value)) > MAX_VALUE_LENGTH:
        raise InvalidValueError(f"must be at most {MAX_VALUE_LENGTH} characters long")
    if isinstance(value, str) and kind != Verbatim:
        value = value.strip()
    if get_origin(kind) is not Annotated:
        kind = {int: NonNegativeInt, float: NonNegativeFloat}.get(kind, Annotated[kind, Meta()])
    base, meta, *steps = get_args(kind)
    try:
        for step in steps:
            value = step(value)
        if base is bool:
            value = _BOOLEANS.get(_lowercase(value), value)
        elif base in (int, float) and isinstance(value, str):
            # Like torchrun, accept `01` and `.5`, which msgspec's lax mode rejects.
            value = base(value)
        return msgspec.convert(value, kind)
    except (ValueError, TypeError, msgspec.ValidationError):
        plain = {str: "a string", bool: "true or false"}.get(base)
        expected = meta.description or plain or " or ".join(get_args(base))
        raise InvalidValueError(f"must be {expected}") from None


def split_list(value: Any) -> list[str]:
    """Return the items of a comma-separated string, of a repeated flag, or of a TOML list."""
    texts = [value] if isinstance(value, str) else msgspec.convert(value, list[str])
    items = [item.strip() for item in ",".join(texts).split(",")]
    return [item for item in items if item]


@dataclasses.dataclass(frozen=True)
class NodeSpan:
    """The numbers of nodes that a job may use, as specified by `--nnodes`."""

    minimum: int = 1
    maximum: int = 1
    counts: tuple[int, ...] = ()  # Empty if all numbers from `minimum` to `maximum` are permitted.

    def __str__(self) -> str:
        return format_node_counts(self.minimum, self.maximum, self.counts)


ONE_NODE = NodeSpan()


def _node_span(value: Any) -> NodeSpan:
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    counts: Sequence[int]
    if ":" in text:
        minimum, maximum, *step = map(int, text.split(":"))
        counts = range(minimum, maximum + 1, *step) if minimum <= maximum else ()
    else:
        counts = sorted({int(count) for count in text.split(",")})
    if not counts or counts[0] < 1 or counts[-1] > MAX_NODES:
        raise ValueError(value)
    has_gaps = len(counts) <= counts[-1] - counts[0]
    return NodeSpan(counts[0], counts[-1], tuple(counts) if has_gaps else ())


class Goal(msgspec.Struct, frozen=True):
    """The objective of the autoscaler, and its limits."""

    efficiency: float = _DEFAULT_EFFICIENCY  # The minimum scaling efficiency, from 0 to 1.
    act: bool = False  # Whether to scale the job, instead of only suggesting a number of workers.
    min_workers: int = 1
    max_workers: int | None = None  # None leaves the limits of node capacity and micro-batch count.


def parse_goal(text: str) -> Goal | None:
    """Parse a goal such as `act,efficiency=0.8`. Return None for `off` or an empty string."""
    options = split_list(text.replace(">=", "="))
    if options in ([], ["off"]):
        return None
    fields: dict[str, Any] = {}
    for option in options:
        name, _, value = map(str.strip, option.partition("="))
        if name in ("act", "suggest") and not value:
            fields["act"] = name == "act"
        elif name == "efficiency":
            fields[name] = _efficiency(value) if value else _DEFAULT_EFFICIENCY
        elif name in ("min", "max") and value.isdecimal() and int(value) > 0:
            fields[f"{name}_workers"] = int(value)
        else:
            raise UsageError(f"invalid autoscaling goal {quote_briefly(option)}", hint=_GOAL_HINT)
    goal = Goal(**fields)
    if goal.max_workers and goal.max_workers < goal.min_workers:
        raise UsageError(
            f"invalid autoscaling goal: max={goal.max_workers} is below min={goal.min_workers}",
            hint=_GOAL_HINT,
        )
    return goal


def _efficiency(text: str) -> float:
    with contextlib.suppress(ValueError):
        share = float(text[:-1]) / 100 if text.endswith("%") else float(text)
        if 0 < share <= 1:
            return share
    raise UsageError(f"efficiency={text} is not between 0 and 1", hint=_GOAL_HINT)


def format_goal(goal: Goal | None) -> str:
    """Format an autoscaling goal as a value for `--autoscale`. None becomes the empty string."""
    if goal is None:
        return ""
    mode = "act" if goal.act else "suggest"
    options = [mode, f"efficiency={goal.efficiency:.15g}"]
    if goal.min_workers > 1:
        options.append(f"min={goal.min_workers}")
    if goal.max_workers is not None:
        options.append(f"max={goal.max_workers}")
    return ",".join(options)


def _worker_count(value: Any) -> Any:
    """Parse `--nproc-per-node` as a number, or as a device type that torch validates later."""
    if isinstance(value, str) and value.isalpha():
        return _lowercase(value)
    return convert(value, Annotated[int, integers(1, MAX_PROCESSES_PER_NODE)])


def _optional_step(value: Any) -> Any:
    return convert(value, PositiveInt)


def _duration(value: Any) -> float:
    text = str(value)
    if text in ("0", "0.0"):
        return 0.0
    if match := re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text):
        return float(match[1]) * _SECONDS_PER_UNIT[match[2]]
    raise ValueError(value)


def _signal_names(value: Any) -> str:
    names = split_list(value)
    if not set(names) <= signal.Signals.__members__.keys() - {"SIGKILL", "SIGSTOP"}:
        raise ValueError(value)
    return ",".join(names)


def _labels(value: Any) -> str:
    return format_labels(
        parse_labels(value if isinstance(value, dict) else _comma_separated(value))
    )


def _steps(value: Any) -> str:
    return "" if value == "" else str(StepRanges.parse(str(value)))


def _host_source(value: Any) -> str:
    return str(source_of(convert(value, str))) if value else ""


def _local_path(value: Any) -> str:
    return parse_path(convert(value, str))


def _path_or_url(value: Any) -> str:
    return parse_path(convert(value, str), allow_url=True)


def _comma_separated(value: Any) -> str:
    return ",".join(split_list(value))


def _lowercase(value: Any) -> str:
    return str(value).lower()


def _matching(pattern: str, description: str) -> Meta:
    return Meta(pattern=rf"\A(?:{pattern})\Z", description=description)


def _name(longest: int) -> Meta:
    description = (
        f"a name of at most {longest} letters, digits, `_` and `-` that starts with a letter or "
        "digit"
    )
    return _matching(rf"|[A-Za-z0-9][A-Za-z0-9_-]{{0,{longest - 1}}}", description)


NonNegativeInt = Annotated[int, integers(0)]
PositiveInt = Annotated[int, integers(1)]
OptionalStep = Annotated[
    int | None, Meta(description="the step of a checkpoint, which is at least 1"), _optional_step
]
Port = Annotated[int, integers(0, MAX_PORT)]
ProcessCount = Annotated[int, integers(0, MAX_PROCESSES_PER_NODE)]
ThreadCount = Annotated[int, integers(0, MAX_THREADS)]
Duration = Annotated[float, Meta(description="a duration such as 30s, 10m, 2h or 1d"), _duration]

JobName = Annotated[str, _name(MAX_NAME)]
NodeName = Annotated[str, _name(MAX_NODE_NAME_LENGTH)]
Names = Annotated[str, Meta(description="a list of names"), _comma_separated]
# Text whose surrounding whitespace has a meaning, such as a password that another program checks.
Verbatim = Annotated[str, Meta(description="a string")]
LocalPath = Annotated[str, Meta(description="a path"), _local_path]
Directory = Annotated[str, Meta(description="a path or a URL"), _path_or_url]
HttpUrl = Annotated[
    str,
    _matching(
        r"|https?://[^\s/?#@]+(?:[/?#]\S*)?",
        "a URL that starts with http:// or https://, without spaces or a user name",
    ),
]
Labels = Annotated[str, Meta(description="a list of KEY=VALUE"), _labels]
DiscoverySource = Annotated[str, Meta(description="script:PATH or file:PATH"), _host_source]
ScalingGoal = Annotated[
    str,
    Meta(description="a goal such as efficiency=0.8"),
    _comma_separated,
    parse_goal,
    format_goal,
]
Steps = Annotated[
    str, Meta(description="steps from 1 on, such as 121 or 121,200-250, or none"), _steps
]
RunToResume = Annotated[
    str,
    _matching(
        r"auto|latest|never|\d{8}-\d{6}-[0-9a-f]+",
        "auto, latest, never or a run ID from `reknit checkpoints ls`",
    ),
]
LogLevel = Annotated[Literal["debug", "info", "warning", "error"], Meta(), _lowercase]
LogFormat = Annotated[Literal["text", "json"], Meta(), _lowercase]

# The formats of torchrun's flags.
NodeRange = Annotated[
    NodeSpan,
    Meta(
        description=(
            "a number of nodes, a list such as 1,2,4, or MIN:MAX[:STEP] with "
            f"1 <= MIN <= MAX <= {MAX_NODES} and STEP >= 1"
        )
    ),
    _node_span,
]
WorkerCount = Annotated[
    int | str,
    Meta(description=f"an integer from 1 to {MAX_PROCESSES_PER_NODE}, auto, cpu, gpu or xpu"),
    _worker_count,
]
Streams = Annotated[
    str,
    _matching(
        r"[0-3]?|\d+:[0-3](,\d+:[0-3])*",
        "0, 1, 2 or 3, or a list of LOCAL_RANK:VALUE such as 0:1,1:3",
    ),
    str,
]
LocalRanks = Annotated[
    str, _matching(r"(\d+(\s*,\s*\d+)*)?", "a list of local ranks such as 0,1"), str
]
KeyValues = Annotated[
    str,
    _matching(
        r"(\s*[^=,\s][^=,]*=\s*[^,\s][^,]*(,|$))*", "a list of KEY=VALUE, separated by commas"
    ),
    str,
]
SignalNames = Annotated[
    str,
    Meta(description="a list of signals that a process can handle, such as SIGTERM,SIGUSR1"),
    _signal_names,
]
