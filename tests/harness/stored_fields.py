"""Lists the names under which the imported release stores checkpoints, records and events.

As a script, it prints them. It then runs with the code of earlier releases.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

from msgspec import inspect

from reknit.checkpoint.description import Description, StoredPart
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.outputs.index import OutputIndex
from reknit.events import Event, kind_of
from reknit.job.run.history import RecordedChange
from reknit.job.run.inputs import Inputs
from reknit.job.run.terms import RunRecord
from reknit.job.status.stored import StoredHistory
from reknit.security.authority import Authority
from reknit.security.key_file import Key

FILES = {
    "manifest": Manifest,
    "checkpoint description": Description,
    "checkpoint index": StoredPart,
    "run record": RunRecord,
    "rollback or skip": RecordedChange,
    "certificate authority": Authority,
    "credentials file": Key,
    "history": StoredHistory,
    "inputs": Inputs,
    "copy of output_dir": OutputIndex,
}


def stored_fields() -> dict[str, dict[str, bool]]:
    """Map each kind of file and of event to its field paths, and whether each is required."""
    types = FILES | {kind_of(event): event for event in Event.__subclasses__()}
    return {name: dict(_paths(inspect.type_info(types[name]), "")) for name in sorted(types)}


def _paths(kind: inspect.Type, prefix: str) -> Iterator[tuple[str, bool]]:
    if hasattr(kind, "fields"):
        is_array = isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False)
        for position, field in enumerate(kind.fields):
            # An array stores only positions. Their names reveal that two fields have been swapped.
            path = prefix + (f"{position}:" if is_array else "") + field.encode_name
            yield path, field.required
            yield from _paths(field.type, f"{path}.")
    for attribute in ("type", "item_type", "value_type"):
        if hasattr(kind, attribute):
            yield from _paths(getattr(kind, attribute), prefix)
    for member in (*getattr(kind, "types", ()), *getattr(kind, "item_types", ())):
        yield from _paths(member, prefix)


if __name__ == "__main__":
    print(json.dumps(stored_fields(), indent=1))
