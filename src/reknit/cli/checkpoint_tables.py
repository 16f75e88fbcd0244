"""The tables and JSON documents that the `reknit checkpoints` commands print."""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Iterable
from typing import Any, Literal

import msgspec

from reknit._utils import output
from reknit._utils.formatting import format_bytes, format_count
from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.lineage import Listed
from reknit.checkpoint.local_cache import describe_location
from reknit.checkpoint.manifest import BASE, Manifest

State = Literal["committed", "verified", "abandoned", "damaged"]


@dataclasses.dataclass(kw_only=True, slots=True)
class ListingRow:
    """An entry of `ls --json`. Fields keep their defaults if the manifest is unreadable."""

    step: int | None = None
    id: str | None = None
    number: int | None = None
    run: str | None = None
    epoch: int | None = None
    generation: int | None = None
    time: float | None = None
    size: int | None = None
    pinned: bool
    final: bool = False
    before_spike: bool = False
    path: str
    state: State
    where: str
    problem: str


def listing_row(listed: Listed, state: State, problem: str, before_spikes: set[str]) -> ListingRow:
    """Return a checkpoint's entry. `before_spikes` has the IDs that are kept for a loss spike."""
    row = ListingRow(
        pinned=listed.pinned,
        path=str(listed.path),
        state=state,
        where=describe_location(listed),
        problem=problem,
    )
    manifest = listed.manifest
    if manifest is None:
        return row
    return dataclasses.replace(
        row,
        step=manifest.step,
        id=manifest.checkpoint,
        number=manifest.number,
        run=manifest.run,
        epoch=manifest.epoch,
        generation=manifest.generation,
        time=manifest.created,
        size=manifest.bytes,
        final=manifest.ends_training,
        before_spike=manifest.checkpoint in before_spikes,
    )


def print_listing(rows: Iterable[ListingRow]) -> None:
    """Print the table of `ls`."""
    columns = ("step", "id", "number", "run", "time", "size", "state", "where", "problem")
    output.table(columns, [_listing_cells(row) for row in rows])


def _listing_cells(row: ListingRow) -> list[str]:
    saved_at = None if row.time is None else _format_time(row.time)
    size = None if row.size is None else format_bytes(row.size)
    state = _format_state(row)
    values = (row.step, row.id, row.number, row.run, saved_at, size, state, row.where, row.problem)
    return ["?" if value is None else str(value) for value in values]


def _format_state(row: ListingRow) -> str:
    marks = {"final": row.final, "before spike": row.before_spike, "pinned": row.pinned}
    notes = [mark for mark, applies in marks.items() if applies]
    return f"{row.state} ({', '.join(notes)})" if notes else row.state


def _format_time(unix_time: float) -> str:
    return time.strftime("%F %T", time.localtime(unix_time))


def summarize_objects(entries: Iterable[StoredTensor]) -> list[dict[str, Any]]:
    """Return one row for each saved object, such as the model or the optimizer."""
    objects: dict[str, list[StoredTensor]] = {}
    for entry in entries:
        objects.setdefault(_object_name(entry.path), []).append(entry)
    return [_object_row(name, tensors) for name, tensors in objects.items()]


def _object_row(name: str, entries: list[StoredTensor]) -> dict[str, Any]:
    return {
        "object": name,
        "tensors": len({entry.path for entry in entries}),  # The shards of a tensor share its path.
        "elements": sum(math.prod(entry.shape) for entry in entries),
        "types": sorted({entry.dtype for entry in entries}),
        "bytes": sum(entry.size for entry in entries),
    }


def print_checkpoint(manifest: Manifest, rows: list[dict[str, Any]]) -> None:
    """Print the output of `show`, given the result of `summarize_objects`."""
    saved_at = _format_time(manifest.created)
    output.data(
        f"checkpoint {manifest.checkpoint} of job {manifest.job}, run {manifest.run}, saved "
        f"{saved_at}"
    )
    progress = format_count(manifest.step, "step")
    if manifest.terms:  # The manifests of restart mode do not record the epoch.
        progress += f" and {format_count(manifest.epoch, 'full epoch')}"
    progress += " completed"
    if not manifest.finite:
        progress += "; contains NaN or Inf"
    output.data(progress)

    columns = ("object", "tensors", "elements", "types", "size")
    cells = []
    for row in rows:
        types = ", ".join(row["types"])
        size = format_bytes(row["bytes"])
        cells.append((row["object"], row["tensors"], row["elements"], types, size))
    output.table(columns, cells)


def _object_name(path: str) -> str:
    """Return the row of `show` that counts a tensor.

    Saved gradients have their own row, such as `model.grad`.
    """
    name, *keys = path.partition(" ")[0].split(".")
    is_gradient = bool(keys) and keys[0] in ("grad", "sparse_grad")
    return f"{name}.{keys[0]}" if is_gradient else name


def manifest_fields(manifest: Manifest) -> dict[str, Any]:
    """Return a manifest as a JSON document."""
    files = [{**msgspec.structs.asdict(stored), "file": stored.file} for stored in manifest.files]
    for entry, stored in zip(files, manifest.files, strict=True):
        if entry.pop("in_base"):
            entry["file"] = f"../{BASE}/{stored.base_file}"
    index, *chunks = files
    # The output uses the stored names of the fields, and includes their defaults.
    fields = {
        field.encode_name: getattr(manifest, field.name)
        for field in msgspec.structs.fields(manifest)
    }
    return {**fields, "index": index, "chunks": chunks}
