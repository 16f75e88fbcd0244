"""Compares what two Trainers have left in their output directories."""

from __future__ import annotations

import hashlib
import json
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_TIMINGS = ("runtime", "per_second", "preparation_time")


def describe(directory: Path) -> dict[str, Any]:
    """Return everything in an `output_dir` that must not depend on faults, by file and field."""
    found = {}
    for path in sorted(directory.rglob("*")):
        name = str(path.relative_to(directory))
        try:
            found |= {f"{name}: {field}": value for field, value in _read(path).items()}
        except (ValueError, zipfile.BadZipFile) as error:
            found[f"{name}: damage"] = repr(error)
    return found


def differences(expected: Mapping[str, Any], found: Mapping[str, Any]) -> Iterator[str]:
    """Describe each difference between two results of `describe`."""
    for key in sorted({*expected, *found}):
        wanted, actual = expected.get(key, "nothing"), found.get(key, "nothing")
        if wanted == actual:
            continue
        if isinstance(wanted, list) and isinstance(actual, list):
            missing = [entry for entry in wanted if entry not in actual]
            extra = [entry for entry in actual if entry not in wanted]
            counts = f"{len(actual)} entries instead of {len(wanted)}"
            yield f"{key} has {counts}, lacks {missing[:2]}, and adds {extra[:2]}"
        else:
            yield f"{key} is {actual} instead of {wanted}"


def _read(path: Path) -> dict[str, Any]:
    if path.suffix == ".safetensors":
        return {"digest": hashlib.sha256(path.read_bytes()).hexdigest()}
    if path.suffix in (".pt", ".pth", ".bin"):
        with zipfile.ZipFile(path) as archive:  # Reading a member checks its CRC.
            members = {name: archive.read(name) for name in archive.namelist()}
        if path.name != "optimizer.pt":  # The generators depend on the slots of the main process.
            return {"kind": "archive"}
        tensors = sorted(data for name, data in members.items() if "/data/" in name)
        return {"digest": hashlib.sha256(b"".join(tensors)).hexdigest()}
    if path.suffix == ".json":
        return dict(json.loads(path.read_text(), object_hook=_without_timings))
    if path.suffix == ".jsonl":  # A successor may repeat a line, but must not omit one.
        lines = path.read_text().splitlines()
        entries = (json.loads(line, object_hook=_without_timings) for line in lines)
        return {"lines": sorted({json.dumps(entry, sort_keys=True) for entry in entries})}
    return {"kind": "directory" if path.is_dir() else "file"}


def _without_timings(entry: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in entry.items() if not name.endswith(_TIMINGS)}
