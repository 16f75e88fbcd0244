"""Scripts for Horovod run with `reknit.horovod`."""

from __future__ import annotations

import re
import sys

import pytest
import torch

from support.launcher_comparison import REKNIT_RUN, TIMEOUT, TORCHRUN, assert_kill_changes_nothing, run
from support.launchers import REKNIT, Place

pytestmark = pytest.mark.timeout(2 * TIMEOUT)


def assert_trained(place: Place, shown: str) -> None:
    """Require that both ranks have the same weights, and that they classify far better than the 10 % of a guess."""
    first, second = (torch.load(place.folder / "actual" / f"weights-{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert float(re.findall(r"RESULT accuracy=(\S+)", shown)[-1]) > 0.5, shown


def test_plain_mnist_example_trains(place: Place) -> None:
    assert_trained(place, run(place, REKNIT_RUN, "horovod_mnist_plain", "actual").shown)


def test_elastic_mnist_example_trains_and_is_reported_as_differing_when_rank_is_killed(place: Place) -> None:
    """The example resumes an epoch at its first batch, so the warning is correct."""
    shown = run(place, REKNIT_RUN, "horovod_mnist_elastic", "actual", KILL_AT="18").shown
    assert_trained(place, shown)
    assert "from memory" in shown, shown
    assert "resume differs" in shown, shown


@pytest.mark.slow
def test_elastic_mnist_example_resumes_exactly_with_documented_changes(place: Place) -> None:
    shown = assert_kill_changes_nothing(place, "horovod_mnist_elastic", kill_at=18, EXACT="1").shown
    assert "resume verified" in shown, shown


def test_elastic_script_matches_torchrun_when_rank_is_killed(place: Place) -> None:
    """The kill is in the second call of the elastic function, so the restarted ranks must skip the first call."""
    actual = assert_kill_changes_nothing(place, "horovod_elastic", kill_at=10)
    assert actual.shown.count("epoch=0 batch=0") == 2, actual.shown
    assert actual.shown.count("epoch=1 batch=3") == 2, actual.shown
    assert "RESET" not in actual.shown


@pytest.mark.slow
def test_elastic_script_calls_reset_callbacks_when_world_size_changes(place: Place) -> None:
    """Two ranks fail, and one rank resumes from their checkpoint. It needs two steps for each of their steps."""
    flags = ["--job", "digits", "--checkpoint-dir", "checkpoints", "--checkpoint-every-steps=1", "--max-restarts=0"]
    run(place, [*REKNIT_RUN, *flags], "horovod_elastic", "actual", code=1, KILL_AT="10")
    shown = run(place, [*REKNIT, "run", "--nproc-per-node", "1", *flags], "horovod_elastic", "actual").shown
    (step,) = re.findall(r"resuming after step (\d+)", shown)
    assert shown.count("RESET size=1") == 1, shown
    assert f"RESULT steps={36 - int(step)} lr=0.02 " in shown, shown


@pytest.mark.slow
def test_plain_script_matches_ddp(place: Place) -> None:
    run(place, TORCHRUN, "horovod_plain", "expected", DDP="1")
    run(place, REKNIT_RUN, "horovod_plain", "actual")
    for rank in range(2):
        actual, expected = (torch.load(place.folder / out / f"weights-{rank}.pt") for out in ("actual", "expected"))
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_collectives_return_documented_results(place: Place) -> None:
    run(place, TORCHRUN, "horovod_collectives", "actual")


@pytest.mark.slow
def test_elastic_script_runs_without_launcher(place: Place) -> None:
    assert "RESULT steps=36 " in run(place, [sys.executable], "horovod_elastic", "actual").shown


def test_init_fails_under_horovodrun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each process would train alone as rank 0."""
    import reknit.horovod as hvd
    from reknit.runtime.errors import UsageError

    monkeypatch.setenv("HOROVOD_SIZE", "2")
    with pytest.raises(UsageError, match="horovodrun"):
        hvd.init()
