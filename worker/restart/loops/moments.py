"""Restores the changed attributes in restart mode, where a resume repeats parts of an epoch.

The repeated code must see the values that it saw the first time, so a snapshot also has those of
three earlier *moments*. A resume passes through them in this order::

    "epoch"    The hooks of the epoch's start follow, which may count epochs or draw a subset.
    "open"     The sampler draws the order of the epoch, and the loader's workers copy the dataset.
    "fetch"    Accelerate loads the batch that it keeps ahead of the training.

Between the last two, a resume skips the consumed items of a sampler or a stream, which may read its
attributes for each item. The *journal* has the training's changes to these, by the item's position.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

import numpy as np
from torch import nn

from reknit._utils.formatting import format_names
from reknit.worker.state.attributes.classification import Section
from reknit.worker.state.attributes.descriptions import Place, TooLarge, pack, unpack
from reknit.worker.state.attributes.item import ChangedAttributes, Entry
from reknit.worker.state.attributes.owners import Root

ATTRIBUTES_ITEM = "collected_values"  # The name in checkpoints, which 0.6.0 has introduced.

Moment = Literal["epoch", "open", "fetch"]

# A larger value is not copied, so the repeated code sees its latest version.
_MAX_BYTES: dict[Moment, float] = {"epoch": 2**10, "open": float("inf"), "fetch": 2**14}
_MAX_JOURNAL_BYTES = 2**20  # Beyond these limits, the resume check reports another order.
_MAX_JOURNAL_LENGTH = 1024
# A model has thousands of owners. After these steps, only snapshots and epochs compare them.
_COMPARED_STEPS = 3


class ResumedAttributes:
    """The item that saves the `ChangedAttributes` of one rank, with their moments.

    ``load_state_dict()`` only keeps the saved state, which `reach` and `complete_resume` apply.

    Args:
        report_loss: Receives the description of the values that a resume has not restored exactly.
        is_resized: Whether the saved values belong to the ranks of another world size.
    """

    def __init__(
        self,
        roots: Mapping[str, Root],
        excluded: Iterable[object],
        report_loss: Callable[[str], None],
        *,
        is_resized: bool = False,
    ) -> None:
        self._attributes = ChangedAttributes(roots, excluded, report_loss)
        self._report_loss = report_loss
        self._is_resized = is_resized
        self._roots = list(roots)
        self._data = [name for name in roots if roots[name].is_data]
        self._small = [name for name in roots if not issubclass(type(roots[name].value), nn.Module)]
        self._replayed = [name for name in roots if roots[name].is_replayed]
        self._section: Section = "setup"
        self._steps = 0
        self._saved: Mapping[str, Any] | None = None
        self._applied: Mapping[str, Any] | None = None  # Until a loader is opened.
        self._journal: dict[int, dict[Place, bytes | None]] = {}
        self._journal_bytes = 0
        self._has_news = False  # Whether the data may have changed since the journal's last entry.
        self._moments: dict[Moment, dict[Place, bytes | None]] = {}
        # The copies that still equal the live values of the data.
        self._current: dict[Place, dict[Moment, bytes | None]] = collections.defaultdict(dict)

    def _poll(self, roots: Iterable[str], *, thorough: bool = False) -> None:
        for place in self._attributes.poll(self._section, thorough=thorough, roots=roots):
            self._current.pop(place, None)
            self._has_news = True

    def begin(self, section: Section) -> None:
        """Attribute the changes so far to the current section, and start another one."""
        is_fetch = {section, self._section} == {"loading", "training"}
        self._poll(self._data if is_fetch else self._roots)
        self._section = section

    def step_ended(self) -> None:
        """Notice the changes of a step, because their kind depends on what changes together."""
        self._steps += 1
        is_complete = self._steps <= _COMPARED_STEPS or self._section != "training"
        self._poll(self._roots if is_complete else self._small)
        self._section = "training"
        if self._steps == 1 and (reason := self._attributes.missing_closures()):
            self._report_loss(reason)

    def saves(self, module: nn.Module) -> bool:
        """Return whether this item saves a module that the training has created."""
        return self._attributes.saves(module)

    def reach(self, moment: Moment) -> None:
        """Record the values of a moment. During a resume, return to the saved ones first."""
        roots = self._roots if moment == "epoch" else self._data
        if moment != "fetch" or self._saved:  # Otherwise, `begin` has just compared the data.
            self._poll(roots, thorough=True)
        if self._saved and "moments" in self._saved:
            self._return_to(self._saved["moments"].get(moment, {}), self._saved["entries"])
        if moment == "epoch":
            self._moments.clear()
        if moment == "open":
            self._journal, self._journal_bytes, self._applied = {}, 0, None
        places = self._attributes.places(roots)
        self._moments[moment] = {place: self._copy(place, moment) for place in places}
        for place in set(self._current).difference(self._attributes.places(self._data)):
            del self._current[place]  # `poll` does not report each change of the other roots.

    def reach_item(self, position: int) -> None:
        """Record or restore the values with which a sampler or a stream yields its next item."""
        saved = self._saved
        if saved and not self._is_resized and position in saved.get("journal", ()):
            self._return_to(saved["journal"][position], saved["entries"])
        if not self._has_news:
            return
        self._has_news = False
        if self._journal_bytes < _MAX_JOURNAL_BYTES and len(self._journal) < _MAX_JOURNAL_LENGTH:
            places = self._attributes.places(self._replayed)
            copies = {place: self._copy(place, "fetch") for place in places}
            if copies != next(reversed(self._journal.values()), {}):
                self._journal[position] = copies
                self._journal_bytes += sum(len(copy) for copy in copies.values() if copy)

    def _copy(self, place: Place, moment: Moment) -> bytes | None:
        copies = self._current[place]
        if moment not in copies:
            try:
                entry = self._attributes.entry(place, _MAX_BYTES[moment])
                copies[moment] = pack(tuple(entry)) if entry else None
            except TooLarge:
                copies[moment] = None
        return copies[moment]

    def _return_to(self, copies: Mapping[Place, Any], latest: Mapping[str, Any]) -> None:
        for (path, name), copy in copies.items():
            if name in latest.get(path, {}):  # Otherwise, it has turned out to be of the process.
                entry = latest[path][name] if copy is None else unpack(bytes(copy))
                self._attributes.load_entry((path, name), Entry(*entry))
        self._current.clear()
        self._has_news = True

    def state_dict(self) -> dict[str, Any]:
        """Return the latest values, and those of each moment that differ from them."""
        self._poll(self._data, thorough=True)
        moments: dict[str, dict[Place, Any]] = {}
        for moment, copies in self._moments.items():
            saved = moments[moment] = dict.fromkeys(copies)
            for place, copy in copies.items():
                if copy and copy is not self._current.get(place, {}).get(moment):
                    is_long = len(copy) > _MAX_BYTES["fetch"]  # Only arrays are stored as chunks.
                    saved[place] = np.frombuffer(bytearray(copy), np.uint8) if is_long else copy
        return self._attributes.state_dict() | {"moments": moments, "journal": self._journal}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Keep a state for the rest of the resume."""
        if self._is_resized and "entries" in saved:
            # The setup may have computed a value from the rank or the world size.
            entries = {
                path: {name: entry for name, entry in places.items() if entry[0] != "setup"}
                for path, places in saved["entries"].items()
            }
            saved = {**saved, "entries": entries}
        self._saved = saved

    def restore_finished(self) -> None:
        """Restore a finished training, whose hooks `undo_hooks` undoes unless it is extended."""
        self._applied = self._saved
        self.complete_resume()

    def undo_hooks(self) -> None:
        """Restore a finished training again, because the Trainer has started an empty epoch."""
        saved, self._applied = self._applied, None
        if saved and "entries" in saved:
            self._attributes.load_state_dict(saved, undoes_setup=not self._is_resized)

    def complete_resume(self) -> None:
        """Restore the latest values, if a state was loaded and has not been applied yet."""
        saved, self._saved = self._saved, None
        if saved is None:
            return
        self.begin("training")
        self._current.clear()
        self._has_news = True
        if "entries" not in saved:
            self._load_collections(saved)
            return
        self._attributes.load_state_dict(saved, undoes_setup=not self._is_resized)
        collected = [
            f"{path}.{name}"
            for path, places in saved["entries"].items()
            for name, (_, _, description) in places.items()
            if _is_collection(description)
        ]
        if self._is_resized and collected:
            self._report_loss(
                f"each rank has received {format_names(collected, 3)} from one rank of the "
                "previous world size, so values that differed between the ranks are repeated "
                "or missing"
            )

    def _load_collections(self, saved: Mapping[str, Any]) -> None:
        """Load the state of 0.6.0, which has the containers that had grown in modules."""
        lost = set(saved["collections"]).intersection(saved["grown"])
        for path, members in () if self._is_resized else saved["saved"].items():
            owner, _, name = path.rpartition(".")
            live = self._attributes.value((owner, name))
            if isinstance(live, list | dict | collections.deque):
                live.clear()
                (live.update if isinstance(live, dict) else live.extend)(members)
                lost.discard(path)
        if lost:
            self._report_loss(
                f"the values that training had collected in {format_names(sorted(lost), 3)} were "
                "not restored, because the checkpoint is from an earlier release"
            )


def _is_collection(description: Any) -> bool:
    """Return whether a value is a list or a similar sequence that has members."""
    match description:
        case ("container", _, _, _, None, members):
            return bool(members)
        case ("packed", *_):
            return True
    return False
