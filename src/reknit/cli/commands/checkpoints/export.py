"""`reknit checkpoints export`: a checkpoint as a file or folder that others read."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from reknit.checkpoint.find_by_name import LATEST
from reknit.cli import options
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.wording import some

from .checkpoint_argument import Finder, WhichArgument, chosen, of_job

_HUB = "the tokenizer is in no checkpoint: tokenizer.save_pretrained({!r}) puts it beside the model"


@verb
@of_job
def export(
    place: Finder,
    checkpoint: WhichArgument = LATEST,
    *,
    to: Annotated[
        Path,
        typer.Option(
            "--to", metavar="PATH", help="model.safetensors, model.pt, or a folder for `from_pretrained`; made anew."
        ),
    ],
    form: Annotated[
        str | None,
        typer.Option(
            "--format", metavar="safetensors|pt|hf|dcp", help="What is written; by default what the name of --to says."
        ),
    ] = None,
    what: Annotated[
        str,
        typer.Option(
            "--what", metavar="NAME|all", help="Which of the tracked models; all: optimizers and the rest as well."
        ),
    ] = "model",
    as_json: options.JsonFlag = False,
) -> None:
    """Write a model out of a checkpoint for others to read: safetensors, torch.load, from_pretrained, DCP."""
    from reknit.checkpoint.formats import export as formats

    known = formats.form_of(to, form, what)
    written = formats.export(chosen(checkpoint, lambda path: formats.read(path, what), place), to, known, what)
    if as_json:
        output.document(written)
        return
    output.note(f"{written.what} of step {written.step} is in {written.path} (checkpoint {written.checkpoint})")
    if not written.finite:
        output.warn("weights in it are NaN or Inf: an earlier checkpoint may be sound")
    if written.left_out:
        output.note(f"left out: {some(written.left_out, 10)}")
    if written.form == "hf":
        output.note(_HUB.format(str(written.path)))
