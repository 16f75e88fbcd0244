"""The ranks resume at another world size only if their state allows it."""

from __future__ import annotations

import itertools
import signal
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import reknit
from reknit.worker.process import agent_channel as channel
from reknit.worker.restart.schedule import MIN_WAIT_STEPS
from support.forked_job import Attempt, ForkedJob, Rank

SAMPLES: Any = range(32)


def is_first(rank: Rank) -> bool:
    return rank.session.attached.generation == 1


def usable_sizes(attempt: Attempt) -> dict[str, tuple[int, ...]]:
    """Return the restrictions that remain at the end of an attempt, by their source."""
    latest = {one.source: one.usable for one in attempt.sent(channel.SizesRestricted)}
    return {source: usable.sizes for source, usable in latest.items() if usable}


def test_resize_keeps_the_samples_of_each_optimizer_step(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        accumulation = reknit.accumulation_steps(global_batch_size=8, micro_batch_size=2)
        weight = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        sampler: Any = DistributedSampler(SAMPLES, rank.size, rank.number)
        state = reknit.State(
            weight=weight,
            optimizer=optimizer,
            snapshot_every=1,
            on_resize=lambda *sizes: print("resized", sizes),
        )
        samples = []
        for batch in state.loop(DataLoader(SAMPLES, 2, sampler=sampler)):
            samples += batch.tolist()
            weight.grad = torch.ones(1)
            if len(samples) == 2 * accumulation:
                if weight == -2 and is_first(rank):
                    rank.crash()
                optimizer.step()
                optimizer.zero_grad()
                rank.note(samples)
                samples = []

    before = job.run(script, "ab")
    job.lose("a")
    after = job.run(script, "b")

    updates = [
        sorted(itertools.chain(*shares))
        for attempt in (before, after)
        for shares in zip(*attempt.notes, strict=True)
    ]
    order = list(DistributedSampler(SAMPLES, 1, 0))
    assert updates == [sorted(order[start : start + 8]) for start in range(0, len(order), 8)]
    assert after.output.count("resized (2, 1)") == 1
    assert list(usable_sizes(before).values()) == [(1, 2, 4)]


@pytest.mark.parametrize(
    ("lengths", "code"),
    [
        pytest.param([4, 4, 4], 0, id="complete"),
        pytest.param([2, 9, 9], 1, id="short and saved"),
    ],
)
def test_short_first_update_after_a_resize_stops_the_job_if_it_is_saved(
    job: ForkedJob, lengths: list[int], code: int
) -> None:
    """The saved size accumulates two batches, so saving is suspended for at most five."""

    def script(rank: Rank) -> None:
        weight = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        state = reknit.State(weight=weight, optimizer=optimizer, snapshot_every=1)
        updates = set(itertools.accumulate([2] * 4 if rank.size == 2 else lengths))
        for count, _ in enumerate(state.loop(range(32)), 1):
            if count == 9 and is_first(rank):
                rank.crash()
            weight.grad = torch.ones(1)
            if count in updates:
                optimizer.step()
                optimizer.zero_grad()

    job.run(script, "aa")
    attempt = job.run(script, "a")

    assert attempt.exit_codes == [code]
    assert ("had only 2 of 9 micro-batches" in attempt.output) == bool(code)


def test_ranks_at_an_unusable_size_wait_to_be_killed(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        stage = torch.nn.Linear(1, 1)
        torch.nn.init.constant_(stage.weight, rank.number)
        try:
            for step in reknit.State(stage=stage, snapshot_every=2).loop(range(6)):
                if step == 3:
                    rank.crash()
        finally:
            rank.note("the script has saved its model")

    assert usable_sizes(job.run(script, "aa")) == {"partitions": (2,)}

    attempt = job.run(script, "a")

    assert (attempt.exit_codes, attempt.notes) == ([-signal.SIGKILL], [[]])
    assert usable_sizes(attempt) == {"partitions": (2,)}


@pytest.mark.slow
def test_gradients_of_an_endless_accumulation_are_saved_and_fix_the_size(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        weight = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([weight], lr=1.0)
        state = reknit.State(weight=weight, optimizer=optimizer, snapshot_every=2)
        for step in state.loop(range(1, MIN_WAIT_STEPS + 9)):
            if step == MIN_WAIT_STEPS + 5 and is_first(rank):
                rank.crash()
            weight.grad = torch.ones(1) + (0 if weight.grad is None else weight.grad)
        rank.note(int(weight.grad))

    assert usable_sizes(job.run(script, "aa")) == {"accumulation": (2,)}
    assert job.run(script, "a").exit_codes == [-signal.SIGKILL]

    attempt = job.run(script, "aa")

    assert attempt.notes == [[MIN_WAIT_STEPS + 8]] * 2
    assert "from memory" in attempt.output
    assert usable_sizes(attempt) == {}


@pytest.mark.slow
def test_resize_of_a_stream_waits_for_the_end_of_its_epoch(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        state = reknit.State(snapshot_every=1)
        for epoch in state.loop(range(2)):
            for sample in state.loop(one for one in range(rank.number, 8, rank.size)):
                if (epoch, sample) == (0, 2) and is_first(rank):
                    rank.receive(channel.ResizeDeferred(is_deferred=True))
                rank.note((epoch, sample))

    before = job.run(script, "aa")
    after = job.run(script, "a")

    assert before.exit_codes == [-signal.SIGTERM] * 2
    assert before.sent(channel.SizesRestricted)[0].usable.sizes == (2,)
    assert usable_sizes(before) == {}
    trained = sorted(itertools.chain(*before.notes, *after.notes))
    assert trained == list(itertools.product(range(2), range(8)))


@pytest.mark.parametrize(
    ("is_divided", "resizable", "code"),
    [
        (True, False, 1),
        pytest.param(True, "approximate", 0, marks=pytest.mark.slow),
        pytest.param(False, False, 0, marks=pytest.mark.slow),
    ],
)
def test_resize_stops_only_when_the_items_of_a_list_have_changed(
    job: ForkedJob, is_divided: bool, resizable: Any, code: int
) -> None:
    def script(rank: Rank) -> None:
        items = [index * (rank.size if is_divided else 1) for index in range(6)]
        for item in reknit.State(snapshot_every=2).loop(items, resizable=resizable):
            if item == items[3] and is_first(rank):
                rank.crash()
            rank.note(item)

    job.run(script, "aa")
    attempt = job.run(script, "a", on_resume_mismatch="stop")

    assert attempt.exit_codes == [code]
    assert ("repeats or omits samples" in attempt.output) == is_divided
    if code:  # Nothing is lost.
        assert job.run(script, "aa").notes == [[4, 6, 8, 10]] * 2
    else:
        assert attempt.notes == [[2, 3, 4, 5]]


def with_rate(rate: Callable[[int], float], *, scales: bool = False) -> Callable[[Rank], None]:
    """Return a script whose rate depends on the world size. It notes the rates of its steps."""

    def script(rank: Rank) -> None:
        weight = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([weight], lr=rate(rank.size))

        def scale(old: int, new: int) -> None:
            optimizer.param_groups[0]["lr"] *= new / old

        options: Any = {"on_resize": scale} if scales else {}
        state = reknit.State(weight=weight, optimizer=optimizer, snapshot_every=1, **options)
        for step in state.loop(range(6)):
            if step == 3 and is_first(rank):
                rank.crash()
            optimizer.step()
            rank.note(optimizer.param_groups[0]["lr"])

    return script


@pytest.mark.parametrize("scales", [False, True])
def test_edited_rate_is_refused_or_applied_after_a_resize(job: ForkedJob, scales: bool) -> None:
    job.run(with_rate(lambda _: 0.1, scales=scales), "ab", checkpoint_steps=1)
    job.requeue()
    job.context["explicit_run"] = job.run_id
    edited = with_rate(lambda _: 0.03, scales=scales)
    refused = job.run(edited, "abc")
    assert refused.exit_codes == [1, 1, 1], refused.output
    assert "0.03, which a resume does not apply" in refused.output

    job.close()
    job.context["new_hyperparameters"] = True
    applied = job.run(edited, "abc")
    assert [notes[-1] for notes in applied.notes] == pytest.approx([0.045 if scales else 0.03] * 3)


@pytest.mark.parametrize(("scales", "is_explicit"), [(False, False), (True, False), (True, True)])
def test_rate_that_follows_the_world_size_is_no_edit(
    job: ForkedJob, scales: bool, is_explicit: bool
) -> None:
    script = with_rate(lambda size: 0.1 * size, scales=scales)
    job.run(script, "ab", checkpoint_steps=1)
    job.requeue()
    job.context["explicit_run"] = job.run_id if is_explicit else ""
    resumed = job.run(script, "a")
    assert resumed.exit_codes == [0], resumed.output
    assert resumed.notes[0][-1] == (0.1 if scales else 0.2)
