"""`reknit checkpoints show`: what is in one."""

from __future__ import annotations

import math
import time
from typing import Any

import msgspec

from reknit.checkpoint.find_by_name import LATEST, look
from reknit.checkpoint.tensor_layout import Entry
from reknit.cli import options
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.wording import sized

from .checkpoint_argument import Finder, WhichArgument, of_job


@verb
@of_job
def show(place: Finder, checkpoint: WhichArgument = LATEST, *, as_json: options.JsonFlag = False) -> None:
    """Say of which run and step a checkpoint is, and what it holds; no tensor is read."""
    from reknit.checkpoint.restore import read_index

    manifest, index = read_index(look(checkpoint, place).path)
    objects: dict[str, list[Entry]] = {}
    for entry in index.layout.entries:
        objects.setdefault(entry.path.partition(" ")[0].partition(".")[0], []).append(entry)
    rows: list[dict[str, Any]] = [
        {
            "object": name,
            "tensors": len(entries),
            "elements": sum(math.prod(entry.shape) for entry in entries),
            "types": sorted({entry.dtype for entry in entries}),
            "bytes": sum(entry.size for entry in entries),
        }
        for name, entries in objects.items()
    ]
    if as_json:
        tensors = [{"name": one.path, "type": one.dtype, "shape": one.shape} for one in index.layout.entries]
        output.document({**msgspec.structs.asdict(manifest), "objects": rows, "tensors": tensors})
        return
    taken = time.strftime("%F %T", time.localtime(manifest.created))
    output.data(f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, taken {taken}")
    output.data(
        f"{manifest.step} steps and {manifest.epoch} whole epochs done"
        + ("" if manifest.finite else "; NaN or Inf in it")
    )
    columns = ("object", "tensors", "elements", "types", "size")
    cells = [(*list(row.values())[:3], ", ".join(row["types"]), sized(row["bytes"])) for row in rows]
    output.table(columns, cells)
