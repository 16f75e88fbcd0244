"""Which variables of a script steer its training, seen from its source."""

from __future__ import annotations

from typing import Any

import pytest

PLAIN = """
for step in ring:
    for x, y in step:
        loss = crit(model(x), y)
        step.backward(loss)
{in_loop}
    optimizer.step()
{after}
"""


@pytest.mark.parametrize(
    ("in_loop", "after"),
    [
        ("total += loss.item(); n += 1", "print(total / max(1, n))"),
        ("if n % 100 == 0:\n            loss, n = loss.item(), n * 8\n            print(loss)", ""),
        ("history.append(loss.item())", "n += 1\n    if n % 10 == 0: print(sum(history))"),
        ("if loss.item() < best: best = loss.item()", "if best < 3: torch.save(model.state_dict(), '/dev/null')"),
        ("seen[n] = loss", "if n % 5 == 0: model.eval(); print(n); model.train()"),
    ],
)
def test_what_only_counts_and_prints_steers_nothing(steering: Any, in_loop: str, after: str) -> None:
    assert steering(PLAIN.format(in_loop=f"        {in_loop}", after=f"    {after}")) == ({"dataset.level"},) * 2


@pytest.mark.parametrize(
    ("body", "steers"),
    [
        ("step.backward(crit(model(x), y) * (3 if n % 10 == 9 else 1))", {"n"}),
        (
            "loss = crit(model(x), y)\n        if loss.item() > 1.3 * avg: continue\n        step.backward(loss)",
            {"avg"},
        ),
        ("loss = crit(model(x), y)\n        step.backward(loss * last[y])\n        last[y] = loss.detach()", {"last"}),
        ("w = math.exp(-n)\n        step.backward(crit(model(x), y) * w)", {"n"}),
        ("if history and history[-1] > 2: x = x * 0.5\n        step.backward(model(x).sum())", {"history"}),
        ("x = [a * n for a in x]\n        step.backward(model(x).sum())", {"n"}),
    ],
)
def test_what_the_loss_depends_on_is_found(steering: Any, body: str, steers: set[str]) -> None:
    script = f"for step in ring:\n    for x, y in step:\n        {body}\n    optimizer.step()\n    n += 1; avg += 1"
    before, within = steering(script)
    assert within == steers | {"dataset.level"}
    assert before == within


def test_what_goes_along_with_the_micro_batches_is_named(steering: Any) -> None:
    """Two loaders in one loop: which batch of the second belongs to which of the first depends on the worker."""
    steering(
        """
for epoch, step in enumerate(ring):
    for (x, y), other in zip(step, history):
        step.backward(crit(model(x), y) + epoch * model(other).sum())
    optimizer.step()
"""
    )
    assert steering.step.found.positions == ("other",)
    assert steering.step.found.counters == ("epoch",)


def test_what_is_made_anew_in_each_step_is_none_of_the_state_between_steps(steering: Any) -> None:
    before, within = steering(
        """
for step in ring:
    n = step.index ** 2
    for x, y in step:
        step.backward(crit(model(x), y) * n)
    optimizer.step()
"""
    )
    assert (before, within) == ({"dataset.level"}, {"dataset.level", "n"})


def test_calls_are_followed(steering: Any) -> None:
    """Into functions, methods, lambdas that are handed on, and modules that the script has made itself."""
    _, within = steering(
        """
class Trainer:
    def __init__(self): self.warmup, self.done, self.printed, self.net = 0.5, 0, 0, nn.Sequential(Net())
    def loss(self, x, y, log):
        out = self.net(x)
        self.printed += 1
        log("loss", self.printed)
        return crit(out, y) * self.share()
    def share(self): return min(1.0, self.warmup * self.done)

def run(trainer, steps, inner, after):
    weight, quiet = 2.0, 3
    def counted(x): return weight * x
    for step in steps:
        for x, y in step:
            inner(step, counted(trainer.loss(x, y, lambda *a: print(a, quiet))))
        optimizer.step()
        after()
        weight *= 0.9

def later(): global n; n += 1
run(Trainer(), ring, lambda step, loss: step.backward(loss * (1 if n < 100 else 2)), later)
"""
    )
    assert within == {
        *("dataset.level", "n", "run().weight", "run().trainer.warmup", "run().trainer.done"),
        "Net.scale",
    }


def test_what_changes_the_rate_steers(steering: Any) -> None:
    _, within = steering(
        """
decay, shown = 0.5, 0
def adjust():
    for group in optimizer.param_groups:
        group["lr"] = 0.1 * decay ** n
for step in ring:
    for x, y in step:
        step.backward(crit(model(x), y))
    if seen.get(n): optimizer.step()
    adjust()
    n += 1
    shown += 1
"""
    )
    assert within == {"dataset.level", "n", "decay", "seen"}


@pytest.mark.parametrize(
    ("begin", "weight", "after", "steers"),
    [
        (
            """
class Meter:
    def __init__(self): self.sum, self.count, self.shown = 0.0, 0, 0
    @property
    def mean(self): return self.sum / max(1, self.count)
meter = Meter()
""",
            "meter.mean",
            "meter.sum += 1; meter.count += 1; meter.shown += 1",
            {"meter.sum", "meter.count"},
        ),
        (
            """
class Slotted:
    __slots__ = ("level", "other")
    def __init__(self): self.level = self.other = 1.0
one, two = Slotted(), Slotted()
""",
            "one.level * two.level",
            "one.level += 1; two.level += 2; two.other += 1",
            {"one.level", "two.level"},
        ),
        (
            "config = {'loss': {'share': 1.0}}",
            "config['loss']['share']",
            "config['loss']['share'] = n",
            {"config", "n"},
        ),
        (
            """
class Anneal:
    def __init__(self): self.k = self.shown = 0
    def on_step(self): global avg; self.k += 1; self.shown += 1; avg = 0.9 ** self.k
def fire(name):
    for one in callbacks: getattr(one, name)()
callbacks = [Anneal()]
""",
            "avg",
            "fire('on_step')",
            {"avg", "callbacks", "Anneal.k"},
        ),
        (
            """
class Weights: pass
weights = Weights()
for name in ("w_one", "w_two", "other"): setattr(weights, name, 1.0)
""",
            "sum(getattr(weights, f'w_{k}') for k in ('one', 'two'))",
            "setattr(weights, 'w_one', n); setattr(weights, 'other', total)",
            {"weights.w_one", "weights.w_two", "n"},
        ),
        (
            "model[0].register_forward_hook(lambda module, given, out: out * avg)",
            "1",
            "avg *= 0.9",
            {"avg"},
        ),
        (
            "class Config: temperature, other = 1.0, 2.0",
            "Config.temperature",
            "Config.temperature *= 0.9; Config.other *= 0.9",
            {"Config.temperature"},
        ),
        (
            "slow = [p.detach().clone() for p in model.parameters()]",
            "1",
            "n += 1\n    if n % 5 == 0:\n        for a, p in zip(slow, model.parameters()): p.data.copy_(a)",
            {"slow", "n"},
        ),
        ("", "1", "for p in model.parameters(): p.data -= 0.1 * avg * p.data", {"avg"}),
        ("", "1", "for p in model.parameters(): p.grad = torch.ones_like(p) * avg", {"avg"}),
        ("", "1", "torch.nn.utils.clip_grad_norm_(model.parameters(), sum(history))", {"history"}),
        ("", "1", "if avg > 3: model.load_state_dict(seen)", {"avg", "seen"}),
        (
            """
@torch.no_grad()
def decay():
    for p in model.parameters(): p.mul_(avg)
""",
            "1",
            "decay()",
            {"avg"},
        ),
        (
            """
class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x): return x
    @staticmethod
    def backward(ctx, g): return g * avg
""",
            "Reverse.apply(x)",
            "avg += 1",
            {"avg"},
        ),
        (
            "schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9 ** n)",
            "1",
            "n += 1; total += 1; schedule.step()",
            {"n"},
        ),
    ],
)
def test_ways_to_keep_a_number(steering: Any, begin: str, weight: str, after: str, steers: set[str]) -> None:
    """By a property, in a slot, an item of an item, a callback, a hook, a scheduler's function."""
    script = f"for step in ring:\n    for x, y in step:\n        step.backward(crit(model(x), y) * {weight})\n"
    _, within = steering(f"{begin}\n{script}    optimizer.step()\n    {after}")
    assert within == steers | {"dataset.level"}


def test_iterators_have_a_position_that_nobody_can_be_given(steering: Any) -> None:
    steering(
        """
ramp, others, shown = iter([0.1, 0.2]), iter([x for x in range(9)]), iter(range(9))
for step in ring:
    weight = next(ramp)
    print(next(shown))
    for x, y in step:
        other, anew = next(others), iter([1, 2])
        step.backward(crit(model(x), y) * weight * other * next(anew))
    optimizer.step()
"""
    )
    assert steering.step.found.positions == ("others",)
    assert steering.step.found.counters == ("others", "ramp")


@pytest.mark.parametrize(
    "loop",
    [
        "while True:\n    try: step = next(steps)\n    except StopIteration: break",
        "while (step := next(steps, None)) is not None:",
    ],
)
def test_steps_that_are_asked_for_one_by_one(steering: Any, loop: str) -> None:
    before, within = steering(
        f"""
steps = iter(ring)
{loop}
    for x, y in step:
        step.backward(crit(model(x), y) * avg)
    optimizer.step()
    n += 1; total += 1; avg = 0.9 ** n
"""
    )
    assert before == within == {"dataset.level", "avg", "n"}
    assert steering.step.found.counters == ()


@pytest.mark.parametrize(
    ("after", "counters"), [("optimizer.param_groups[0]['lr'] *= 0.5", ("epoch",)), ("print(epoch, sum(history))", ())]
)
def test_epochs_by_hand_around_the_steps(steering: Any, after: str, counters: tuple[str, ...]) -> None:
    """Who comes later begins that loop anew, and would do what follows on an epoch after another step."""
    steering(
        f"""
steps = iter(ring)
for epoch in range(2):
    for step in steps:
        for x, y in step: step.backward(crit(model(x), y))
        optimizer.step()
        history.append(step.index)
    {after}
"""
    )
    assert steering.step.found.counters == counters
