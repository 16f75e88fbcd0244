"""An unchanged Trainer continues in ring mode, and computes what plain `python` computes."""

from __future__ import annotations

from harness.sandbox import Sandbox
from support.framework_jobs import require
from support.ring_trainer import Training


def test_trainer_has_the_weights_of_plain_python_when_its_main_process_dies_twice(
    sandbox: Sandbox,
) -> None:
    require("transformers")
    reference = Training(sandbox, "python").run_with_python()
    training = Training(sandbox, "ring", FAULTS="main:save:4,main:after:12")
    shown = training.run(3)

    training.assert_equals(reference)
    assert training.batches == reference.batches
    training.assert_no_step_was_repeated()
    assert "the global batch is 8 samples (4 slots of 2)" in shown
    assert "torchrun with 3 ranks would use 24 samples, like --slots 12" in shown

    first_starts = [row for row in training.events("on_train_begin") if row["step"] == 0]
    assert sorted(row["is_main"] for row in first_starts) == [False, False, True]
    victims = [row["pid"] for row in training.events("fault")]
    (saver,) = training.events("saved")
    assert [row["pid"] for row in training.events("finally")] == [victims[1], saver["pid"]]
    assert {*victims, saver["pid"]} == {row["pid"] for row in first_starts}
