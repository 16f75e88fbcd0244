"""The values that show whether a restarted script has omitted a training."""

from __future__ import annotations

from reknit.worker.restart.trainings import TrainingLabels


def started(**values: object) -> TrainingLabels:
    labels = TrainingLabels()
    labels.start(values)
    return labels


def test_only_the_value_of_the_later_training_is_reported() -> None:
    saved = {
        "expected": started(seed=5, fold=0).to_save(),
        "later": started(seed=5, fold=2).to_save(),
    }
    assert started(seed=6, fold=0).reconcile(**saved) is None
    assert started(seed=6, fold=2).reconcile(**saved) == "fold"


def test_counter_from_the_checkpoint_of_the_script_is_not_reported() -> None:
    first = started(step=0)
    first.discard_changed({"step": 8})
    assert (
        started(step=8).reconcile(expected=first.to_save(), later=started(step=8).to_save()) is None
    )


def test_value_that_changed_in_an_earlier_restart_is_not_reported() -> None:
    first = started(job="a").to_save()
    requeued = started(job="b")
    assert requeued.reconcile(expected=first, later=first) is None
    requeued.start({"job": "b"})
    assert started(job="b").reconcile(expected=first, later=requeued.to_save()) is None
