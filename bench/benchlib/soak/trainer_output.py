"""Compares what two Trainers have left in their output directories."""

from __future__ import annotations

import hashlib
import json
import math
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_TIMINGS = ("runtime", "per_second", "preparation_time")


def describe(directory: Path, *, is_exact: bool = True) -> dict[str, Any]:
    """Return everything in an `output_dir` that must not depend on faults, by file and field.

    Unless the kernels are exact, the digests vary, and so do the numbers in a repeated line.
    """
    found = {}
    for path in sorted(directory.rglob("*")):
        name = str(path.relative_to(directory))
        try:
            found |= {f"{name}: {field}": value for field, value in _read(path).items()}
        except (ValueError, zipfile.BadZipFile) as error:
            found[f"{name}: damage"] = repr(error)
    if is_exact:
        return found
    for key in found:
        if key.endswith(": digest"):
            found[key] = "varies"
        elif key.endswith(": lines"):
            entries = {(each["step"], *each): each for each in map(json.loads, found[key])}
            found[key] = [entries[identity] for identity in sorted(entries)]
    return found


def differences(
    expected: Mapping[str, Any], found: Mapping[str, Any], tolerance: float = 0
) -> Iterator[str]:
    """Describe each difference between two results of `describe`."""
    for key in sorted({*expected, *found}):
        wanted, actual = expected.get(key, "nothing"), found.get(key, "nothing")
        if _are_close(wanted, actual, tolerance):
            continue
        if isinstance(wanted, list) and isinstance(actual, list):
            missing, extra = (
                [one for one in first if not any(_are_close(one, b, tolerance) for b in second)]
                for first, second in ((wanted, actual), (actual, wanted))
            )
            counts = f"{len(actual)} entries instead of {len(wanted)}"
            yield f"{key} has {counts}, lacks {missing[:2]}, and adds {extra[:2]}"
        else:
            yield f"{key} is {actual} instead of {wanted}"


def _are_close(first: Any, second: Any, tolerance: float) -> bool:
    if isinstance(first, dict) and isinstance(second, dict):
        return _are_close(sorted(first.items()), sorted(second.items()), tolerance)
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        pairs = zip(first, second, strict=False)
        return len(first) == len(second) and all(_are_close(*pair, tolerance) for pair in pairs)
    if isinstance(first, float) and isinstance(second, float):
        return math.isclose(first, second, rel_tol=tolerance)
    return bool(first == second)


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
