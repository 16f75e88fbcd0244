from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.worker.sliced_script import BEGIN, Step


@pytest.fixture
def steering(tmp_path: Path) -> Any:
    def look(body: str) -> tuple[set[str], set[str]]:
        file = tmp_path / "script.py"
        file.write_text(BEGIN + body)
        space: dict[str, Any] = {"__name__": "__main__"}
        step = look.step = Step(space)  # type: ignore[attr-defined]
        space["ring"] = [step]
        exec(compile(file.read_text(), str(file), "exec"), space)
        plain = (int, float, str, list, dict)
        return tuple(  # type: ignore[return-value]
            {v.path for v in found if isinstance(v.get(), plain) or type(v.get()).__name__ == "Tensor"}
            for found in (step.found.before_step, step.found.in_step)
        )

    return look
