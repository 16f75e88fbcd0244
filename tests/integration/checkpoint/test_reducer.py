"""The reducer by tables and by replay: when it asks, what it waits for, what it gives up and why."""

from __future__ import annotations

import msgspec
import pytest

from reknit.checkpoint.manifest import file_numbers, last_checkpoint_id
from reknit.events import (
    AgentLeft,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    JobFinished,
    JobSubmitted,
    WorkerDying,
)
from reknit.services.checkpoint.decide import Note, Sweep
from reknit.services.checkpoint.pending_checkpoint import (
    PATIENCE,
    PATIENCE_AFTER_END,
    PendingCheckpoint,
    missing_in_words,
)
from support.services.checkpoint_service import TERMS, service, steps, written
from support.services.history import member, world


def test_what_goes_to_an_object_store_is_committed_when_it_is_there() -> None:
    it = service(checkpoint_dir="s3://b/x")
    it.publish(steps(0, 19))
    for chunk in file_numbers(4):
        it.publish(msgspec.structs.replace(written("r1-1", chunk, "a"), waits=True))
    assert len([action for action in it.done if isinstance(action, Note)]) == 1, "this machine may have all of it"
    assert it.commits() == []
    it.publish(written("r1-1", -1, "a"), WorkerDying(worker="a", incarnation=1, node="a", pid=1))
    assert it.requests()[-1].reassigned.keys() == {"b", "c"}, "what was on its disk only is written again"
    it.tick(2 * PATIENCE)
    assert it.failures() == [], "a line may be slow"
    for chunk in range(4):
        it.publish(written("r1-1", chunk, "b"))
    assert {stored.worker for stored in it.commits()[0].chunks} == {"b"}


# -------------------------------------------------------------------------------------------------------- assembly


def test_the_manifest_is_asked_for_when_the_last_file_is_there_and_says_all() -> None:
    it = service()
    it.publish(steps(0, 19))
    for chunk, worker in [(3, "c"), (2, "b"), (-1, "a"), (1, "a")]:
        it.publish(written("r1-1", chunk, worker, 60))
        assert it.commits() == []
    it.publish(written("r1-1", 0, "a", 60), steps(20, 59))
    (manifest,) = it.commits()
    assert [c.file for c in manifest.chunks] == [
        "chunk-00000-a.safetensors",
        "chunk-00001-a.safetensors",
        "chunk-00002-b.safetensors",
        "chunk-00003-c.safetensors",
    ]
    assert manifest.index.file == "index-a.msgpack"
    assert (manifest.step, manifest.epoch, manifest.seed, manifest.terms) == (60, 1, 9, TERMS)
    assert (manifest.job, manifest.run, manifest.chain, manifest.generation, manifest.bytes) == ("j", "r1", 5, 1, 50)
    before = len(it.done)
    it.tick(0.5)
    assert len(it.done) > before, "asked again until it is announced"


def test_parents_make_a_line() -> None:
    it = service()
    it.publish(steps(0, 19))
    it.commit("r1-1", 20)
    it.publish(steps(20, 39))
    it.write_all("r1-2", 40)
    assert [m.parent for m in it.commits()] == ["", "r1-1"]
    it = service()
    it.publish(CheckpointRestored(run="r1", checkpoint="r0-7", step=10, worker="a", generation=1), steps(10, 19))
    it.write_all("r1-1", 20)
    assert it.commits()[0].parent == "r0-7"


def test_the_first_of_two_copies_of_a_chunk_counts() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 2, "b"), written("r1-1", 2, "c"))
    flight = it.state.flight
    assert flight is not None
    assert flight.files[2].worker == "b"


@pytest.mark.parametrize(
    ("odd", "text"),
    [
        (written("r1-1", 1, "b", 21), "b holds step 21"),
        (written("r1-1", 1, "b", chunks=5), "5 chunks"),
        (msgspec.structs.replace(written("r1-1", 1, "b"), layout=6), "tensors of other sizes"),
        (written("r1-1", 1, "b", chain=6), "chain 0000000000000006"),
        (written("r1-1", 4, "b"), "b wrote chunk 4 of 4"),
    ],
)
def test_files_that_contradict_each_other_make_no_checkpoint(odd: CheckpointWritten, text: str) -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"), odd)
    assert [text in f.reason for f in it.failures()] == [True]
    assert it.state.flight is None
    it.write_all("r1-1")
    assert it.commits() == []


def test_a_dead_writers_files_go_to_the_others() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", -1, "a"), written("r1-1", 0, "a"))
    it.publish(world(2, member("a"), member("c"), removed=("b",)))
    again = it.requests()[-1]
    assert (again.checkpoint, again.at_step, again.reassigned) == ("r1-1", 20, {"a": (2,)})
    assert again.reason == "b is gone"
    it.tick(1)
    assert len(it.requests()) == 2
    for chunk, worker in [(1, "a"), (2, "a"), (3, "c")]:
        it.publish(written("r1-1", chunk, worker))
    assert [c.worker for c in it.commits()[0].chunks] == ["a", "a", "a", "c"]


@pytest.mark.parametrize("told_first", [True, False])
def test_one_that_had_all_to_write_and_dies_is_replaced_by_those_that_hold_the_copy(told_first: bool) -> None:
    it = service()
    it.publish(steps(0, 21))
    held = [
        CheckpointHeld(checkpoint="r1-1", step=20, worker=w, chunks=1, generation=1, chain=7, writers=("a", "b", "c"))
        for w in "bc"
    ]
    death = world(2, member("b"), member("c"), removed=("a",))
    for event in (held[0], death, held[1]) if told_first else (death, *held):
        it.publish(event)
    assert it.requests()[-1].reassigned == {"b": (-1, 0)}


def test_who_dies_before_the_first_file_is_noticed_with_it() -> None:
    it = service()
    it.publish(steps(0, 19), world(2, member("a"), member("b"), removed=("c",)))
    assert len(it.requests()) == 1
    it.publish(written("r1-1", 0, "a"))
    assert it.requests()[-1].reassigned == {"a": (3,)}


def test_a_worker_that_came_back_has_no_copy() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"))
    it.publish(world(2, member("a"), member("b", 2), member("c")))
    assert it.requests()[-1].reassigned == {"a": (2,)}


def test_who_takes_over_may_die_too() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"))
    it.publish(world(2, member("a"), member("c"), removed=("b",)))
    it.publish(world(3, member("c"), removed=("a",)))
    assert it.requests()[-1].reassigned == {"c": (-1, 1, 2)}
    it.publish(world(4, status="paused", removed=("c",)))
    assert [f.checkpoint for f in it.failures()] == ["r1-1"]
    assert "nobody who holds the copy is left" in it.failures()[0].reason
    assert "the index and chunks 1, 2, 3 of c" in it.failures()[0].reason


def test_deaths_after_the_last_file_do_not_matter() -> None:
    it = service()
    it.publish(steps(0, 19))
    it.write_all("r1-1")
    it.publish(world(2, status="paused", removed=("a", "b", "c")))
    it.tick(PATIENCE * 2, every=10)
    assert it.failures() == []
    assert len(it.commits()) == 1


def test_all_lost_before_the_copy_was_taken() -> None:
    it = service()
    it.publish(steps(0, 19))
    it.publish(world(2, status="paused"), world(3, member("d")))
    it.publish(CheckpointRestored(run="r1", checkpoint="", step=0, worker="d", generation=3))
    assert "goes on from step 0" in it.failures()[0].reason
    assert it.state.step == 0


# -------------------------------------------------------------------------------------------------------- patience


def test_without_progress_it_is_given_up_and_says_what_is_missing() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"))
    it.tick(PATIENCE - 1, every=1)
    it.publish(written("r1-1", 1, "a"))
    it.tick(PATIENCE - 1, every=1)
    assert it.failures() == []
    it.tick(2, every=1)
    assert it.failures()[0].reason == ("nothing came for 60 s; missing: the index of a; chunk 2 of b; chunk 3 of c")


@pytest.mark.parametrize("told", [(), ("b",), ("b", "c")])
def test_a_checkpoint_that_all_are_silent_about_does_not_stop_the_next_ones(told: tuple[str, ...]) -> None:
    it = service()
    it.publish(steps(0, 19), steps(20, 21))
    for worker in told:
        held = CheckpointHeld(
            checkpoint="r1-1", step=20, worker=worker, chunks=1, generation=1, writers=("a", "b", "c")
        )
        it.publish(held)
    it.tick(PATIENCE + 5, every=5)
    assert [f.checkpoint for f in it.failures()] == ["r1-1"]
    it.publish(steps(22, 40))
    assert [r.checkpoint for r in it.requests()] == ["r1-1", "r1-2"]
    it.tick(PATIENCE * 10, every=5)
    it.publish(steps(41, 60))
    it.tick(PATIENCE + 5, every=5)
    it.publish(steps(61, 80))
    assert [r.checkpoint for r in it.requests()] == ["r1-1", "r1-2", "r1-3"]


def test_slow_steps_are_no_failure() -> None:
    it = service()
    it.publish(steps(0, 10))
    it.tick(PATIENCE * 10, every=5)
    it.publish(steps(11, 19))
    it.tick(PATIENCE * 10, every=5)
    it.publish(steps(20, 20))
    it.tick(PATIENCE * 10, every=5)
    assert it.failures() == []
    it.publish(steps(21, 21))
    it.tick(PATIENCE + 5, every=5)
    assert "no worker has written anything" in it.failures()[0].reason


def test_it_counts_only_once_the_ledger_has_all_its_steps() -> None:
    it = service()
    it.publish(steps(0, 15))
    it.write_all("r1-1", 20, ledger=False)
    it.tick(1)
    assert it.commits() == []
    it.publish(steps(16, 19))
    assert [m.step for m in it.commits()] == [20]


def test_a_ledger_that_never_comes_gives_it_up() -> None:
    it = service()
    it.publish(steps(0, 15))
    it.write_all("r1-1", 20, ledger=False)
    it.tick(PATIENCE + 2, every=1)
    assert "the ledger ends at step 16 and the state is that of 20" in it.failures()[0].reason


def test_a_paused_job_is_no_failure() -> None:
    it = service()
    it.publish(steps(0, 25), world(2, status="paused", removed=("a",)))
    it.tick(PATIENCE * 10, every=5)
    assert it.failures() == []


def test_after_the_end_it_waits_only_a_little() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"), JobFinished(run="r1", outcome="completed"))
    it.tick(PATIENCE_AFTER_END + 1, every=1)
    assert len(it.failures()) == 1
    it.publish(steps(20, 90))
    it.tick(5)
    assert len(it.requests()) == 1


@pytest.mark.parametrize("told", ["a world", "its agent", "its node"])
def test_files_of_the_last_one_go_to_others_also_when_the_run_only_ends(told: str) -> None:
    """Once the first worker is done with the run a death changes no world any more."""
    it = service(checkpoint_every_steps=0)
    it.publish(world(2, *(member(worker, node=worker) for worker in "abc")), steps(0, 19))
    last = last_checkpoint_id("r1", 20, 1)
    it.publish(written(last, 2, "b"), written(last, 3, "c"))
    gone = {
        "a world": world(3, member("b", node="b"), member("c", node="c")),
        "its agent": WorkerDying(worker="a", incarnation=1, node="a", pid=1),
        "its node": AgentLeft(node="a", swept=True),
    }
    it.publish(gone[told])
    again = it.requests()[-1]
    assert again.checkpoint == last
    assert sorted(number for part in again.reassigned.values() for number in part) == [-1, 0, 1]
    assert "a" not in again.reassigned


def test_who_came_back_before_anybody_told_of_the_last_one_has_no_copy() -> None:
    it = service(checkpoint_every_steps=0)
    it.publish(steps(0, 19), world(2, member("a"), member("b")), world(3, member("a"), member("b"), member("c", 2)))
    last = last_checkpoint_id("r1", 20, 1)
    it.publish(written(last, 2, "b"))
    assert sorted(n for part in it.requests()[-1].reassigned.values() for n in part) == [3]


def test_a_run_that_ends_a_second_time_at_the_same_step_has_another_last_one() -> None:
    """All were lost while the first was being written, and the run went back."""
    it = service(checkpoint_every_steps=0)
    it.publish(steps(0, 19))
    first, second = last_checkpoint_id("r1", 20, 1), last_checkpoint_id("r1", 20, 2)
    it.publish(written(first, 2, "b"), CheckpointFailed(checkpoint=first, reason="nobody is left"))
    it.publish(world(2, *(member(worker, 2) for worker in "abc")))
    it.publish(
        *(
            msgspec.structs.replace(written(second, n, w), generation=2)
            for n, w in zip((-1, 0, 1, 2, 3), "aaabc", strict=True)
        )
    )
    assert [m.checkpoint for m in it.commits()] == [second]


def test_the_end_of_another_run_is_no_end() -> None:
    it = service()
    it.publish(JobFinished(run="r0", outcome="stopped"))
    assert not it.state.over


def test_a_failure_said_by_a_worker_ends_it() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"))
    it.publish(CheckpointFailed(checkpoint="r1-1", reason="b cannot write: No space left on device", worker="b"))
    assert it.state.flight is None
    sweeps = [action for action in it.done if isinstance(action, Sweep)]
    assert sweeps[-1].given_up == ("r1-1",)
    it.publish(written("r1-1", 1, "a"))
    assert it.state.flight is None


# ------------------------------------------------------------------------------------------------------------ rest


def test_a_request_by_somebody_else_is_taken_up_or_refused() -> None:
    it = service(checkpoint_every_steps=0)
    it.publish(steps(0, 3), CheckpointRequested(checkpoint="mine", at_step=0, reason="asked"))
    it.publish(CheckpointRequested(checkpoint="other", at_step=0, reason="asked"))
    assert [(f.checkpoint, f.reason) for f in it.failures()] == [("other", "another checkpoint is being written")]
    it.write_all("mine", 5)
    assert [m.checkpoint for m in it.commits()] == ["mine"]


def test_retention_follows_each_commit_and_each_start() -> None:
    it = service(checkpoint_keep=2)
    assert [a.after for a in it.done if isinstance(a, Sweep)] == ["start"]
    it.publish(steps(0, 19))
    it.commit("r1-1", 20)
    it.publish(CheckpointDeleted(checkpoint="r1-1"))
    it.publish(steps(20, 39))
    it.commit("r1-2", 40)
    sweeps = [a for a in it.done if isinstance(a, Sweep)]
    assert [(s.after, s.keep, s.kept) for s in sweeps[1:]] == [("r1-1", 2, ("r1-1",)), ("r1-2", 2, ("r1-2",))]
    assert len({hash(s) for s in sweeps}) == 3


def test_a_second_run_begins_afresh_but_cleans_up_after_the_first() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"), JobFinished(run="r1", outcome="failed"))
    it.publish(JobSubmitted(run="r2", script="s", checkpoint_dir="/ck", checkpoint_every_steps=20))
    assert it.state.flight is None
    assert it.state.given_up == ("r1-1",)
    assert (it.state.step, it.state.asked) == (0, 0)
    it.publish(JobSubmitted(run="r3", script="s"))
    assert it.state.spec is not None
    assert it.state.spec.run == "r2", "only after the run before is finished"


def test_missing_files_in_words_are_short() -> None:
    flight = PendingCheckpoint("c", step=1, chunks=9, owners=dict.fromkeys(range(-1, 9), "w"))
    assert missing_in_words(flight) == "missing: the index and chunks 0, 1, 2, 3 and 5 more of w"


def test_a_copy_that_is_only_here_says_whether_its_weights_are_finite() -> None:
    it = service()
    it.publish(steps(0, 19), msgspec.structs.replace(written("r1-1", -1, "a"), waits=True, finite=False))
    assert it.state.flight is not None
    assert not it.state.flight.finite
