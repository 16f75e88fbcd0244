"""Tests for the rules that merge a module buffer across micro-batches."""

from torch.ao.quantization import MinMaxObserver

from reknit.worker.ring.replica.merge_rules import MERGES
from reknit.worker.ring.replica.tracked import Tracked


def test_declared_mean_overrides_the_default_of_an_observer() -> None:
    tracked = Tracked(observer=MinMaxObserver())
    tracked.set_merge_rule("observer.min_val", "mean")
    assert tracked.merge_of("observer.min_val") is None
    assert tracked.merge_of("observer.max_val") is MERGES["max"]
