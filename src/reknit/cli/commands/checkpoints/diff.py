"""`reknit checkpoints diff A B`: which tensors differ, and by how much."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from reknit.cli import options
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.wording import counted

from .checkpoint_argument import Finder, chosen, of_job

_HELP = "An id, step or folder of a checkpoint, or a file with weights."

if TYPE_CHECKING:
    from reknit.checkpoint.formats.compare import Difference


@verb
@of_job
def diff(
    place: Finder,
    a: Annotated[str, typer.Argument(help=_HELP)],
    b: Annotated[str, typer.Argument(help=_HELP)],
    *,
    as_json: options.JsonFlag = False,
) -> int:
    """Compare two checkpoints bit by bit, or one with a file of weights; exit code 1 if they differ, as `diff` has it.

    Both are held in memory. Of a file only the model's weights are compared.
    """
    from reknit.checkpoint.formats.compare import comparable, compare

    place = functools.cache(place)  # it says which job is meant
    states = [_state(said, place) for said in (a, b)]
    differences, total = compare(*comparable(*states))
    if as_json:
        output.document({"equal": not differences, "compared": total, "differences": differences})
    elif differences:
        columns = ("name", "a", "b", "changed", "largest", "relative")
        output.table(columns, map(_row, differences))
    if not as_json:
        output.note(f"{len(differences)} of {counted(total, 'tensor')} and values differ" if differences else "equal")
    return 1 if differences else 0


def _row(one: Difference) -> tuple[str, ...]:
    if not one.changed:  # a value, or tensors that cannot be compared one by one
        return one.name, one.a or "-", one.b or "-", "", "", ""
    return one.name, one.a, "=", f"{one.changed} of {one.elements}", f"{one.largest:.3g}", f"{one.relative:.3g}"


def _state(said: str, place: Finder) -> Any:
    from reknit.checkpoint.formats.find_weight_files import weight_files
    from reknit.checkpoint.formats.read_weights import read_weights
    from reknit.checkpoint.formats.state_dicts import state_dicts
    from reknit.checkpoint.restore import read_checkpoint

    if Path(said).exists() and not said.isdecimal() and (found := weight_files(said)).form != "reknit":
        return read_weights(found)
    state, left_out = state_dicts(chosen(said, read_checkpoint, place))
    for why in left_out:
        output.warn(f"not compared: {why}")
    return state
