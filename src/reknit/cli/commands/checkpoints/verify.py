"""`reknit checkpoints verify`: whether one can be restored."""

from __future__ import annotations

from reknit.checkpoint import manifest
from reknit.checkpoint.find_by_name import LATEST, find
from reknit.cli import options
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.wording import sized

from .checkpoint_argument import Finder, WhichArgument, of_job


@verb
@of_job
def verify(place: Finder, checkpoint: WhichArgument = LATEST, *, as_json: options.JsonFlag = False) -> int:
    """Read every file of a checkpoint and compare its hash; exit code 1 if one is damaged, or was skipped."""
    found, skipped = find(checkpoint, manifest.verify, place)
    for why in skipped:
        output.warn(f"a newer checkpoint was skipped: {why}")
    if as_json:
        output.document(found)
    else:
        output.data(f"{found.checkpoint}: {len(found.files)} files, {sized(found.bytes)}, all as they were written")
    return 1 if skipped else 0
