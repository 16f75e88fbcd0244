"""Scripts for Horovod, unchanged and without it: they train what as many processes would, whoever is alive."""

from __future__ import annotations

import random
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import DistributedSampler

from support import steered_jobs
from support.launchers import Place

SCRIPT = Path(steered_jobs.__file__).parent / "frameworks" / "horovod_script.py"
pytestmark = pytest.mark.timeout(280)


def by_hand(epochs: int) -> dict[str, Any]:
    """What four processes of the script train, with the mean gradient of their sixteen samples; and its evaluations."""
    x = torch.randn(96, 6, generator=torch.Generator().manual_seed(7))
    y = (x.sum(1) > 0).long()
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(6, 12), torch.nn.Tanh(), torch.nn.Linear(12, 2))
    model[0].bias.data.fill_(0.5)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.08, momentum=0.9)
    sampler, history, total = DistributedSampler(x, 1, 0), [], 0.0
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for batch in torch.tensor(list(sampler)).split(16):
            optimizer.zero_grad()
            loss = F.cross_entropy(model(x[batch]), y[batch])
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            total += loss.item()
        history.append(F.cross_entropy(model(x), y).item())
    return {"model": model.state_dict(), "history": torch.tensor([*history, total])}


@pytest.mark.parametrize("kind", ["elastic", pytest.param("plain", marks=pytest.mark.slow)])
def test_the_weights_and_means_are_those_of_four_processes(place: Place, kind: str) -> None:
    run = steered_jobs.start(place, kind, epochs=3, workers=2, script=SCRIPT)
    assert run.wait() == 0, run.shown
    assert "4 processes, as under torchrun" in run.shown
    here, there = steered_jobs.weights(place, kind, 2), by_hand(3)
    there["history"] = there["history"][: 3 + (kind == "elastic")]
    steered_jobs.assert_same(here, there, within=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["elastic", "plain"])
def test_killed_interrupted_and_gone_on_with_the_weights_are_those_of_the_calm_run(place: Place, kind: str) -> None:
    run = steered_jobs.start(place, kind, epochs=10_000, workers=3, pause=2.0, script=SCRIPT)
    assert steered_jobs.kill_some(place, f"{kind}3", run, kills=3, workers=3, chance=random.Random(kind)) == 3
    run.until("joined")
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown
    assert "refused" not in run.shown
    epochs = steered_jobs.committed(place, f"{kind}3") // 6 + 2
    for workers, flags in ((3, ("--resume",)), (1, ())):
        run = steered_jobs.start(place, kind, epochs=epochs, workers=workers, script=SCRIPT, flags=flags)
        assert run.wait() == 0, run.shown
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 3), steered_jobs.weights(place, kind, 1))
    assert place.json("ledger", "verify", "--job", f"{kind}3")["ok"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "said"),
    [
        ("adasum", "DistributedOptimizer(op=hvd.Adasum) can't be served"),
        ("process_set", "Horovod's process sets can't be served"),
        ("restores", "state.restore() can't be served"),
        ("not_wrapped", "hvd.DistributedOptimizer"),
    ],
)
def test_what_cannot_be_served_is_refused_by_name(place: Place, kind: str, said: str) -> None:
    run = steered_jobs.start(place, kind, epochs=1, workers=1, script=SCRIPT)
    assert run.wait() != 0
    assert said in run.shown
    assert "hint: " in run.shown
