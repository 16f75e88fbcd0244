"""A resume that is known to lose something is made exact, or is reported as different."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import reknit
from support.forked_job import Attempt, ForkedJob, Rank

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:.*fork.*:DeprecationWarning")


def resume(job: ForkedJob, script: Callable[..., None], **settings: Any) -> Attempt:
    for crashes in True, False:
        attempt = job.run(partial(script, crashes=crashes), **settings)
    return attempt


def stream(*, is_shuffled: bool = True) -> Any:
    import datasets

    rows = datasets.Dataset.from_dict({"n": range(48)}).to_iterable_dataset(num_shards=2)
    return rows.shuffle(seed=0, buffer_size=8) if is_shuffled else rows


def consume(build: Callable[[], Any], *, is_declared: bool = False) -> Callable[..., None]:
    """Return a script that notes the samples of two epochs, and may crash in the second."""

    def script(rank: Rank, crashes: bool) -> None:
        loader = build()
        declared = {"loader": loader} if is_declared else {}
        state = reknit.State(seen=[], snapshot_every=1, **declared)
        for _ in state.loop(range(2)):
            for batch in state.loop(loader):
                if crashes and len(state.seen) == 68:
                    rank.crash()
                state.seen += batch["n"].tolist()
        rank.note(state.seen)

    return script


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "is_declared"), [(0, False), (0, True), (2, True)])
def test_shuffled_stream_keeps_its_buffer(job: ForkedJob, workers: int, is_declared: bool) -> None:
    rows = stream()
    expected = [
        n for batch in DataLoader(rows, 4, num_workers=workers) for n in batch["n"].tolist()
    ]
    script = consume(
        lambda: StatefulDataLoader(rows, 4, num_workers=workers), is_declared=is_declared
    )

    attempt = resume(job, script)

    assert attempt.notes == [[2 * expected]], attempt.output
    assert "loading and discarding" in attempt.output
    assert "warning" not in attempt.output


@pytest.mark.slow
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_stream_loads_its_position_without_a_buffer_or_on_request(
    job: ForkedJob, is_shuffled: bool
) -> None:
    rows = stream(is_shuffled=is_shuffled)
    script = consume(lambda: StatefulDataLoader(rows, 4))

    attempt = resume(job, script, allow_dataset_change=is_shuffled)

    assert attempt.exit_codes == [0]
    assert "loading and discarding" not in attempt.output
    assert ("shuffle buffer" in attempt.output) == is_shuffled


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("batches_per_step", [1, None])
def test_stream_outside_the_loop_differs_unless_its_epoch_had_ended(
    job: ForkedJob, batches_per_step: int | None, workers: int
) -> None:
    rows = stream()

    def script(rank: Rank, crashes: bool) -> None:
        loader = StatefulDataLoader(rows, 4, num_workers=workers, generator=torch.Generator())
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        for step in reknit.State(loader=loader, snapshot_every=1).loop(range(5)):
            if crashes and step == 3:
                rank.crash()
            list(itertools.islice(batches, 1) if batches_per_step else loader)

    output = resume(job, script).output

    assert ("loader has skipped the samples" in output) == bool(batches_per_step), output


class Slow(Dataset[Any]):
    """One of two workers needs longer for its batches."""

    def __len__(self) -> int:
        return 48

    def __getitem__(self, index: int) -> dict[str, int]:
        time.sleep(0.005 * (index % 8 < 4))
        return {"n": index}


class Numbers(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return ({"n": 0} for _ in range(48))


def test_unordered_loader_yields_each_sample_once(job: ForkedJob) -> None:
    attempt = resume(job, consume(lambda: DataLoader(Slow(), 4, num_workers=2, in_order=False)))

    assert attempt.notes == [[2 * list(range(48))]]
    assert "warning" not in attempt.output


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_unordered_stream_differs_with_several_workers(job: ForkedJob, workers: int) -> None:
    script = consume(lambda: DataLoader(Numbers(), 4, num_workers=workers, in_order=False))

    assert ("with in_order=False" in resume(job, script).output) == (workers > 1)


@pytest.mark.parametrize(
    ("omitted", "momentum", "message"),
    [
        ("optimizer", 0.9, "the SGD has lost its state"),
        ("optimizer", 0.0, None),
        ("scale", 0.9, "a trained parameter was reset"),
        ("", 0.9, None),
    ],
)
def test_undeclared_optimizer_state_or_parameter_differs(
    job: ForkedJob, omitted: str, momentum: float, message: str | None
) -> None:
    def script(rank: Rank, crashes: bool) -> None:
        model = torch.nn.Linear(2, 2)
        scale = torch.nn.Parameter(torch.ones(()))
        optimizer = torch.optim.SGD([*model.parameters(), scale], lr=0.1, momentum=momentum)
        items = {"model": model, "optimizer": optimizer, "scale": scale}
        items.pop(omitted, None)
        for step in reknit.State(**items, snapshot_every=1).loop(range(5)):
            if crashes and step == 3:
                rank.crash()
            for parameter in (*model.parameters(), scale):
                parameter.grad = torch.ones_like(parameter)
            optimizer.step()
            optimizer.zero_grad()

    output = resume(job, script).output

    assert message in output if message else "differs" not in output, output


@pytest.mark.parametrize(
    ("declared", "differs"),
    [
        ("first scheduler", True),
        ("first scaler", True),
        ("first second", False),
        ("first holder", False),
    ],
)
def test_undeclared_optimizer_differs_beside_other_items(
    job: ForkedJob, declared: str, differs: bool
) -> None:
    """The holder's optimizer has no state yet, and one for a later phase is never declared."""

    def script(rank: Rank, crashes: bool) -> None:
        model = torch.nn.Linear(2, 2)
        first, second = (torch.optim.SGD([one], 0.1, momentum=0.9) for one in model.parameters())
        later = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        items = {
            "first": first,
            "second": second,
            "scheduler": torch.optim.lr_scheduler.StepLR(second, 100),
            "scaler": torch.GradScaler("cpu"),
            "holder": SimpleNamespace(
                state_dict=lambda: {"inner": second.state_dict()},
                load_state_dict=lambda saved: second.load_state_dict(saved["inner"]),
            ),
        }
        if "scheduler" not in declared:
            del items["scheduler"]
        state = reknit.State(
            model=model, snapshot_every=1, **{name: items[name] for name in declared.split()}
        )
        for step in state.loop(range(5)):
            if crashes and step == 3:
                rank.crash()
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            for optimizer in [first] if "holder" in declared else [first, second]:
                optimizer.step()
            later.zero_grad()

    attempt = resume(job, script)

    assert attempt.exit_codes == [int(differs)]
    assert ("the SGD has lost its state" in attempt.output) == differs


def test_omitted_stage_is_an_error(job: ForkedJob) -> None:
    def script(rank: Rank, crashes: bool) -> None:
        if crashes:
            list(reknit.State().loop(range(4)))
        for step in reknit.State(snapshot_every=1).loop(range(4)):
            if crashes and step == 2:
                rank.crash()

    assert "would receive the state of another training" in resume(job, script).output


def test_trainings_of_one_line_are_skipped_without_a_declaration(job: ForkedJob) -> None:
    def script(rank: Rank, crashes: bool) -> None:
        for fold in range(3):
            for step in reknit.State(snapshot_every=1).loop(range(4)):
                if crashes and (fold, step) == (2, 2):
                    rank.crash()

    assert resume(job, script).exit_codes == [0]
