"""The stored position of a Trainer in its data, and the ways in which a replay can reach it."""

from __future__ import annotations

import collections
from collections.abc import Iterator

import msgspec

from reknit.worker.state.attributes.descriptions import Place

from .data_attributes import Values
from .live_division import Loading
from .live_sources import Item, Plan, Start


class WindowStep(msgspec.Struct):
    """What a step of the window has taken from the source."""

    done: int  # The steps of the epoch before it.
    index: int  # The micro-batches that had been taken.
    round: int  # The round of the last one.
    values: Values  # Before the load.
    digests: list[tuple[int, int]] = []  # Of the keys and of the content. An unknown one is 0.


class EpochPosition(msgspec.Struct):
    """The progress in an epoch, which is saved with the state."""

    epoch: int = 0
    first_step: int = 0
    has_ended: bool = False
    loading: Loading = "untested"
    window: list[WindowStep] = []
    # The latest places at which a stream has returned its state. The last may be incomplete.
    starts: list[Start] = []

    # The history of the attributes.
    fork_epoch: int = 0  # The epoch in which the persistent loader processes were started.
    at_fork: Values = {}
    at_start: Values = {}
    changes: list[msgspec.Raw] = []  # Each has the completed steps, and the new values.
    current: Values = {}
    changed: dict[Place, bool] = {}
    lost: set[Place] = set()

    @property
    def loaded_steps(self) -> int:
        """The number of this epoch's steps that have taken their micro-batches."""
        return self.window[-1].done + 1 if self.window else 0

    def progress(self) -> object:
        """Return a value that is equal on all workers that have loaded the same steps."""
        # The workers know the content of different micro-batches.
        digests = [[keys or content for keys, content in load.digests] for load in self.window]
        return self.epoch, self.first_step, digests

    def add_state(self, item: Item, index: int, previous_round: int) -> None:
        """Keep the state of a stream that has come with the micro-batch at an index."""
        if item.round > previous_round:  # This is the first micro-batch of its round.
            self.starts = [*self.starts[-2:], Start(index, item.round)]
        if self.starts and self.starts[-1].round == item.round:
            self.starts[-1].states[item.lane] = item.state

    def changes_by_step(self) -> collections.defaultdict[int, Values]:
        """Return what the script has assigned after each number of completed steps."""
        changes = collections.defaultdict[int, Values](dict)
        for entry in self.changes:
            done, values = msgspec.msgpack.decode(entry, type=tuple[int, Values])
            changes[done] |= values
        return changes

    def plans(self, *, is_standard: bool, can_load_state: bool) -> Iterator[Plan]:
        """Yield the plans for a replay, from the cheapest to the most faithful."""
        if self.window:
            first = self.window[0]
            if is_standard:
                yield Plan(self.epoch, Start(first.index, first.index), first.index)
            starts = [start for start in self.starts if start.index <= first.index]
            if starts and can_load_state:
                yield Plan(self.epoch, starts[-1], first.round)
            yield Plan(self.epoch, Start(), first.round)
        # The order may depend on what loading has done, or a loader process may have a state.
        yield Plan(self.epoch)

    def matches(
        self, digests: list[tuple[int, int]], load: WindowStep, plan: Plan, *, is_stream: bool
    ) -> bool:
        """Return whether the digests of a replayed step show that it has the saved samples."""
        has_same_keys = [keys for keys, _ in digests] == [keys for keys, _ in load.digests]
        pairs = zip(digests, load.digests, strict=False)
        contents = [own == saved for (_, own), (_, saved) in pairs if own and saved]
        if not is_stream:
            # Augmentations need not be reproducible, so only the lookahead's content counts.
            is_last = load.done + 1 == self.loaded_steps
            is_checked = self.lost and is_last and digests and digests[-1][1]
            return has_same_keys and not (
                is_checked and load.digests[-1][1] not in (0, digests[-1][1])
            )
        if len(digests) != len(load.digests) or not all(contents):
            return False
        if contents:  # A field that the collator drops, such as a path, may differ between nodes.
            return True
        # A stream's state cannot be trusted without a comparison.
        return has_same_keys and (all(keys for keys, _ in digests) or not plan.start.states)
