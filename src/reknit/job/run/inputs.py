"""The record of a run's inputs, and the table that decides what a repeated command does.

The launcher compares the arguments and the files before the script starts. The workers compare the
weights and the data before the first step. See docs/how-to/run-again.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from reknit._utils.formats import FIRST_FORMAT
from reknit._utils.formatting import format_names

from .lifecycle import hash_command

MAX_FILES = 16  # Each one costs a slow hash.
DATA_HINT = (
    "restore the data, and seed any random split; to continue on the other data, add "
    "--allow-dataset-change; to start at step 0, add --resume never"
)
RESUME_HINT = (
    "add --resume latest to resume that run with this command, add --resume never to start at "
    "step 0, or choose another name with --job"
)
LATE_HINT = (
    "choose another name with --job; or give all nodes `--resume never --run-id ID` to start at "
    "step 0, or `--resume latest --run-id ID` to continue that run, where each new ID applies the "
    "option once"
)
# Other hardware may round the computations of a setup differently.
_TOLERANCE = 1e-4
_LISTED_NAMES = 3


class Sketch(Struct, frozen=True, array_like=True):
    """Identifies some values, up to the rounding of their floating-point numbers."""

    digest: int  # Of all that is compared exactly, such as shapes, integers and text.
    sums: tuple[float, ...] = ()  # Fixed random projections of the floating-point numbers.
    norm: float = 0.0
    is_augmented: bool = False  # Whether the values depend on the global random generators.

    def matches(self, other: Sketch) -> bool:
        """Return whether rounding explains any difference."""
        if self.digest != other.digest:
            return False
        return math.dist(self.sums, other.sums) <= _TOLERANCE * max(self.norm, other.norm)


class Weight(Struct, frozen=True, array_like=True):
    """A parameter as the script has loaded it. The digest covers its shape and dtype."""

    sketch: Sketch
    is_frozen: bool


class DataSample(Struct, frozen=True):
    """The samples of a dataset at fixed positions, in groups of growing size.

    A process loads as many groups as its time allows. A group has a sketch of each field of its
    samples, or None if a second load has given another value.
    """

    length: int
    groups: tuple[dict[str, Sketch | None], ...]

    def without_augmentation(self) -> DataSample:
        """Return the sample that remains comparable after an edit of the code."""
        groups = tuple(
            {field: one if one and not one.is_augmented else None for field, one in group.items()}
            for group in self.groups
        )
        return DataSample(self.length, groups)

    def matches(self, other: DataSample) -> bool:
        """Return whether the fields that are not random agree in the groups that both have."""
        groups = (*self.groups, *other.groups)
        random = {field for group in groups for field, sketch in group.items() if sketch is None}
        for ours, theirs in zip(self.groups, other.groups, strict=False):
            for field in ours.keys() & theirs.keys() - random:
                first, second = ours[field], theirs[field]
                if first and second and not first.matches(second):
                    return False
        return self.length == other.length


class Inputs(Struct, frozen=True, kw_only=True):
    """What a run has started from, apart from the command in its `RunRecord`."""

    script: str = ""  # The `source_digest` of the script.
    modules: dict[str, str] = {}  # The same for its own modules, by their paths from `sys.path[0]`.
    files: dict[str, str] = {}  # The `hash_file` of each file, by its path.
    # The hyperparameters, for a late node. A resume compares those in the saved state.
    settings: dict[str, str] = {}
    weights: dict[str, Weight] = {}  # Of rank 0.
    data: tuple[DataSample, ...] = ()  # Of rank 0's training data.
    ranks: int = 1  # The world size at which the weights and the data were loaded.
    is_data_shared: bool = False  # Whether several ranks have loaded the same data.
    # How often the lineage has accepted other files and other data. A state stores both numbers,
    # so that the resume check knows which changes follow that state.
    files_version: int = 0
    data_version: int = 0
    setup_seed: str = ""
    torch_seed: str = ""  # The last one that the setup has set.
    output_dir: str = ""  # That of a Trainer.
    format: int = FIRST_FORMAT


def hash_file(digest: str, job: str) -> str:
    """Return a slow hash of a `file_digest`, because the file may contain a password."""
    return hash_command(digest.encode(), job.encode())[:16]


def changed_names(recorded: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Return the names whose digests differ. The script reports a file that it needs but lacks."""
    return [name for name, digest in current.items() if recorded.get(name, digest) != digest]


def changed_weights(recorded: Mapping[str, Weight], current: Mapping[str, Weight]) -> list[str]:
    """Return the parameters with other values. The restore reports another shape or dtype."""
    return [
        name
        for name, weight in current.items()
        if name in recorded and recorded[name].sketch.digest == weight.sketch.digest
        if not recorded[name].sketch.matches(weight.sketch)
    ]


def changed_layout(recorded: Inputs, current: Inputs) -> list[str]:
    """Return the parameters that only one model has, or that have another shape or dtype."""
    if recorded.ranks != current.ranks:
        return []  # The parameters may be sharded.
    first, second = (
        {(name, weight.sketch.digest) for name, weight in inputs.weights.items()}
        for inputs in (recorded, current)
    )
    return sorted({name for name, _ in first ^ second})


def has_other_data(recorded: Sequence[DataSample], current: Sequence[DataSample]) -> bool:
    """Return whether a dataset has been replaced, as opposed to only added or removed."""
    is_lost = any(not any(map(one.matches, current)) for one in recorded)
    is_new = any(not any(map(one.matches, recorded)) for one in current)
    return is_lost and is_new


def is_data_comparable(recorded: Inputs, current: Inputs) -> bool:
    """Return whether rank 0 must have the recorded data. A rank's share depends on their number."""
    are_shared = (one.is_data_shared or one.ranks == 1 for one in (recorded, current))
    return recorded.ranks == current.ranks or recorded.is_data_shared or all(are_shared)


def describe_weights(names: Sequence[str]) -> str:
    """Describe changed weights for `Changes.other`."""
    return f"base model (in {format_names(names, _LISTED_NAMES)})"


class Changes(NamedTuple):
    """How the inputs of a command differ from those of the previous run."""

    code: Sequence[str] = ()  # The edited source files.
    other: Sequence[str] = ()  # Phrases that follow "a different", such as "version of a.yaml".

    @property
    def edited_code(self) -> str:
        """The names of the edited source files."""
        return format_names(self.code, _LISTED_NAMES)

    def __str__(self) -> str:
        code = [f"version of {self.edited_code}"] if self.code else []
        return " and ".join(f"a different {what}" for what in (*self.other, *code))


def compare_setups(recorded: Inputs, current: Inputs) -> Changes:
    """Return the other weights and data of a script whose files are the recorded ones."""
    other = []
    names = changed_weights(recorded.weights, current.weights)
    # The script may take its seed from the clock, or load a file that the run has written.
    if recorded.torch_seed != current.torch_seed or current.files.keys() - recorded.files.keys():
        names = [name for name in names if recorded.weights[name].is_frozen]
    if names := changed_layout(recorded, current) or names:
        other.append(describe_weights(names))
    # A script may scale its settings with the world size.
    edits = changed_names(recorded.settings, current.settings)
    if edits and recorded.ranks == current.ranks:
        name = edits[0]
        other.append(f"{name} ({recorded.settings[name]} instead of {current.settings[name]})")
    if is_data_comparable(recorded, current) and has_other_data(recorded.data, current.data):
        other.append("dataset")
    return Changes(other=other)


Previous = Literal["running", "unfinished", "left early", "completed"]
Action = Literal["join", "resume", "start", "skip", "refuse"]

_TABLE: dict[Previous, tuple[Action, Action, Action]] = {
    # The inputs are the same, differ only in code, or differ otherwise.
    "running": ("join", "refuse", "refuse"),
    "unfinished": ("resume", "resume", "refuse"),
    "left early": ("resume", "start", "start"),
    "completed": ("start", "start", "start"),
}
# A node that starts after the end of its job looks like a repeated command, and must not overwrite
# the result.
_LATE_ROW: tuple[Action, Action, Action] = ("skip", "refuse", "refuse")


def decide(previous: Previous, changes: Changes, *, may_be_late: bool = False) -> Action:
    """Return what a command with `--resume auto` does."""
    has_succeeded = previous in ("left early", "completed")
    same, edited, other = _LATE_ROW if may_be_late and has_succeeded else _TABLE[previous]
    if changes.other:
        return other
    return edited if changes.code else same
