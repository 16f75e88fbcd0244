"""A generated Trainer equals its own loop in a ring of one, or is refused by name.

Set GENERATED_TRAINERS to the number of seeds for a long run.
"""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path

import numpy as np
import pytest

from reknit._utils.errors import UsageError
from support.generated_trainers import generate, printed_flags
from support.ring_in_process import train_in_ring


@pytest.mark.parametrize("seed", range(int(os.environ.get("GENERATED_TRAINERS", "12"))))
def test_trainer_equals_its_own_loop_with_the_printed_flags(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, values = generate(seed)
    name = f"generated_{seed}"
    (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)

    def load_script():
        sys.modules.pop(name, None)
        return importlib.import_module(name)

    reference = load_script()
    reference.trainer.train()

    flags: list[str] = []
    for _ in range(len(values) + 2):  # A value may first change in a later step.
        script = load_script()
        try:
            train_in_ring(script.trainer, ",".join(flags))
            break
        except UsageError as raised:
            error = raised
        named = [value for index, value in enumerate(values) if f"v{index}" in str(error)]
        assert named, (error, values)
        assert all(value.needs_rule for value in named), (error, values)
        if any(value.breaks_assertion for value in named):
            return
        assert printed_flags(error.hint), (error, error.hint, values)
        flags += printed_flags(error.hint)
    else:
        pytest.fail(f"{flags} do not suffice for {values}")

    found, expected = script.result(), reference.result()
    assert found["weights"] == expected["weights"], (flags, values)
    np.testing.assert_allclose(
        found["history"], expected["history"], 1e-5, err_msg=f"{flags} {values}"
    )
