"""What a script gathers over micro-batches or needs after them, seen from its source."""

from __future__ import annotations

from typing import Any

import pytest


def test_what_is_gathered_over_micro_batches_and_used_after_them_is_named(steering: Any) -> None:
    """Not a cache, which only the loop over the micro-batches looks into."""
    steering(
        """
total, cache, shown = torch.zeros(2), {}, []
for step in ring:
    for x, y in step:
        if 1 not in cache: cache[1] = model(x)
        step.backward(crit(cache[1], y) * avg)
        total.index_add_(0, y, x)
        shown.append(1)
    optimizer.step()
    if step.epoch: avg = total.mean(); cache.clear(); print(shown)
"""
    )
    assert [one.path for one in steering.step.found.gathered] == ["total"]


def test_what_the_script_needs_later_is_found(steering: Any) -> None:
    """To print, to save, or behind its loop; also in the function that called it."""
    steering(
        """
class Best:
    def __init__(self): self.loss, self.state, self.unused = 9, None, 0
    def see(self, loss):
        self.unused += 1
        if loss < self.loss: self.loss = loss; self.state = {"w": loss}
constant, best, count = 3, Best(), 0
def fit():
    global n, count
    losses, own = [], 0
    for step in ring:
        for x, y in step:
            loss = crit(model(x), y)
            step.backward(loss)
            own += 1
        optimizer.step()
        losses.append(step.index)
        n += 1; count += 1
        best.see(n)
        if n % 10 == 0: print(n, constant)
    return losses
history = fit()
torch.save(best.state, "/dev/null")
"""
    )
    found = steering.step.outputs
    paths = {one.path for one in found.before_step if type(one.get()).__module__ == "builtins"}
    assert paths == {"n", "fit().losses", "best.loss", "best.state"}
    assert found.reads_batches == "never"


@pytest.mark.parametrize(
    ("before", "after", "reads"),
    [
        ("", "if step.epoch: print(loss.item())", "sometimes"),
        ("total = n = 0", "print(total / n if n else 0)", "always"),
        ("", "if step.epoch: total = n = 0\n    print(total / max(1, n))", "sometimes"),
        ("", "print(step.index)", "never"),
    ],
)
def test_code_after_the_micro_batches_may_need_one(steering: Any, before: str, after: str, reads: str) -> None:
    steering(
        f"""
for step in ring:
    {before}
    for x, y in step:
        loss = crit(model(x), y)
        step.backward(loss)
        total += loss.item(); n += 1
    optimizer.step()
    {after}
"""
    )
    assert steering.step.outputs.reads_batches == reads
