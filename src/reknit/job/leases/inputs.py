"""Compares what computes the results of a lease, which `LeaseLoopChanged.code` has by name.

A file has one or more digests, separated by spaces. It is unchanged if any of them is.
"""

from __future__ import annotations

import msgspec

from reknit.job.run.inputs import DataSample

COMMAND_LINE = "the command line"
ITEMS = "the dataset"  # A few plain items of a source that is too large or too slow to hash.
SAMPLE = "the dataset's content"  # A `DataSample` in JSON, whose numbers may be rounded.


def is_unchanged(name: str, before: str, now: str) -> bool:
    """Return whether two values of an entry give the same results."""
    if name == SAMPLE:
        first, second = (msgspec.json.decode(each, type=DataSample) for each in (before, now))
        return first.matches(second)
    if name == COMMAND_LINE:
        return before == now
    return not set(before.split()).isdisjoint(now.split())
