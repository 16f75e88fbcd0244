"""Scripts as people start them with torchrun, unchanged under `reknit run`: what they train is what torchrun trains."""

from __future__ import annotations

import random
import signal

import pytest
import torch
from safetensors.torch import load_file

from support import steered_jobs
from support.launchers import Place

KINDS = ["plain", "accumulate", "inner", "scaled", "repeat", "metered", "measured", "reduced", "judged", "endless"]
KINDS += ["recorded", "drawn", "positioned", "parts", "trainer"]
pytestmark = pytest.mark.timeout(280)


def test_killed_interrupted_and_gone_on_with_the_weights_are_those_of_the_calm_run(place: Place) -> None:
    calm = steered_jobs.alone(place, "spawned", epochs=6)
    run = steered_jobs.start(place, "spawned", epochs=6, workers=2, pause=2.0)
    killed = steered_jobs.kill_some(place, "spawned2", run, kills=1, workers=2, chance=random.Random(1))
    assert killed == 1
    assert "4 processes, as under torchrun" in run.shown
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown
    before = steered_jobs.committed(place, "spawned2")
    assert before > 0

    again = steered_jobs.start(place, "spawned", epochs=6, workers=2, pause=2.0)
    assert again.wait() == 0, again.shown
    assert f"from step {before}" in again.shown
    steered_jobs.assert_same(calm, steered_jobs.weights(place, "spawned", 2))
    assert place.json("ledger", "verify", "--job", "spawned2")["ok"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_kills_at_drawn_moments(place: Place, kind: str) -> None:
    calm = steered_jobs.alone(place, kind, epochs=8)
    run = steered_jobs.start(place, kind, epochs=8, workers=3, pause=2.0)
    killed = steered_jobs.kill_some(place, f"{kind}3", run, kills=3, workers=3, chance=random.Random(kind))
    assert run.wait(240) == 0, run.shown  # a newcomer makes the script's own batches from their beginning
    assert killed
    steered_jobs.assert_same(calm, steered_jobs.weights(place, kind, 3))
    assert place.json("ledger", "verify", "--job", f"{kind}3")["ok"]


@pytest.mark.slow
def test_a_run_goes_on_from_its_last_step_whatever_the_script_did_after_training(place: Place) -> None:
    for epochs, flags in ((2, ()), (4, ("--resume",))):
        run = steered_jobs.start(place, "exports", epochs=epochs, workers=2, flags=flags)
        assert run.wait() == 0, run.shown
    assert "at step 12 (epoch 3)" in run.shown
    assert "NOT PROVED" not in run.shown
    saved = steered_jobs.weights(place, "exports", 2)
    steered_jobs.assert_same(saved["model"]["bias"], torch.full((12,), 7.0).half())
    steered_jobs.assert_same(steered_jobs.alone(place, "exports", epochs=4), saved)


@pytest.mark.slow
def test_weights_that_process_0_loads_when_it_stops_early_are_not_the_runs(place: Place) -> None:
    run = steered_jobs.start(place, "stops_early", epochs=2, workers=2)
    assert run.wait() == 0, run.shown
    file = place.folder / "last.safetensors"
    place.call("checkpoints", "export", "--job", "stops_early2", "--to", str(file))
    steered_jobs.assert_same(steered_jobs.weights(place, "stops_early", 2)["model"], load_file(file))


def test_what_process_0_has_made_is_with_who_stands_in_for_it(place: Place) -> None:
    """Its saver was made before training; it is killed so late that no replacement is there at the end."""
    calm = steered_jobs.alone(place, "recorded", epochs=5)
    run = steered_jobs.start(place, "recorded", epochs=5, workers=3, pause=6.0)
    notes = place.folder / "recorded-3" / "notes"

    def in_the_last_epoch() -> bool:  # what process 0 does between two steps goes with it
        return notes.exists() and notes.read_text() == "3" and steered_jobs.committed(place, "recorded3") > 24

    steered_jobs.kill_first_once(place, "recorded3", in_the_last_epoch, "a step of the last epoch")
    assert run.wait() == 0, run.shown
    steered_jobs.assert_same(calm, steered_jobs.weights(place, "recorded", 3))
    assert notes.read_text() == "4"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["accumulate", "inner", "repeat", "reduced", "grows", "positioned", "asked", "parts"])
def test_the_weights_are_those_of_torchrun(place: Place, kind: str) -> None:
    here = steered_jobs.alone(place, kind, epochs=3)
    there = steered_jobs.under_torchrun(place, kind, epochs=3, processes=4)
    steered_jobs.assert_same(here, there, within=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "said"),
    [
        ("two_optimizers", "called again after a gradient was used"),
        ("no_loader", "outside of a loop over a DataLoader"),
        ("no_optimizer", "no optimizer has stepped, but the weights have changed"),
        ("computes_in_the_step", "is given a function that computes the gradient"),
        ("gradients_of_its_own", "gradients don't come from loss.backward()"),
        ("no_wrapper", "is not wrapped in DistributedDataParallel"),
        ("sums_gradients", "is not wrapped in DistributedDataParallel"),
        ("shrinks", "in the first step it was used after all of them"),
        ("no_sampler", "no DistributedSampler"),
        ("makes_one_of_two", "makes one item of several batches"),
        ("fetches_ahead_itself", "doesn't fetch one batch for each of its rounds"),
        ("catches_all", "catches all exceptions inside the loop"),
        ("leaves_early", "was left before the end of its epoch"),
        ("starts_processes", "starts 3 processes itself"),
        ("features_of_others", "depends on what other processes bring to a collective"),
        ("validates_in_line", "a collective over values from the batches that were read at"),
        ("lowers_its_rate_by_its_losses", "and the training goes by it later"),
        ("sync_batch_norm", "SyncBatchNorm can't be served"),
    ],
)
def test_what_cannot_be_led_is_refused_by_name(place: Place, kind: str, said: str) -> None:
    run = place.start("run", "--nproc-per-node", "1", "--slots", "2", str(steered_jobs.REFUSED), kind)
    assert run.wait() != 0
    assert said in run.shown
    assert "hint: " in run.shown
