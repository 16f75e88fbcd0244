"""What the recorder reports for scripts and packages with various effects.

Each script runs in its own interpreter.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

RECORD = """
import json, os, socket, sys, threading
from reknit.worker.process import agent_channel, script_runner
from reknit.worker.process.preloading import channel, recorder
ours, theirs = agent_channel.pair()
finders, imports = list(sys.meta_path), []
def read():
    while not isinstance(message := channel.receive(ours), channel.StartedUp):
        imports.extend([message.recorded] if isinstance(message, channel.Imported) else [])
reader = threading.Thread(target=read)
reader.start()
recorder.start(theirs, script_runner.script_directory("train.py", module=False))
error = script_runner.run("train.py", [], module=False)
recorder.finish()
reader.join()
assert error is None, repr(error)
assert not any(type(finder).__module__ == recorder.__name__ for finder in sys.meta_path)
print(json.dumps({
    one.module: dict(
        environment=repr(one.environment), path=bool(one.path), shared=sorted(one.shared)
    )
    for one in imports if one.module.partition(".")[0] not in sys.stdlib_module_names
}))
"""
GROUP = (
    "import torch.distributed as d; d.init_process_group('gloo', store=d.HashStore(), rank=0, "
    "world_size=1)"
)


def record(directory: Path, script: str, **packages: str) -> dict[str, Any]:
    (installed := directory / "site-packages").mkdir()
    for name, source in {"first": "", "last": "", **packages}.items():
        (installed / name).mkdir()
        (installed / name / "__init__.py").write_text(source)
        (installed / name / "part.py").write_text("")
    (directory / "own.py").write_text("import first")
    (directory / "train.py").write_text(script)
    environment = os.environ | {"PYTHONPATH": f"{installed}:{os.environ.get('PYTHONPATH', '')}"}
    return json.loads(
        subprocess.check_output(
            [sys.executable, "-P", "-c", RECORD], cwd=directory, env=environment
        )
    )


def test_only_outermost_imports_that_succeed_are_recorded(tmp_path: Path) -> None:
    script = """
import importlib.util, own, outer, outer.part
importlib.util.find_spec("unused")
try:
    import broken
except ValueError:
    import last
assert type(last.__loader__).__name__ == "SourceFileLoader"
assert "exec_module" not in vars(last.__loader__)
"""
    recorded = record(
        tmp_path, script, outer="import inner", inner="", unused="", broken="raise ValueError"
    )
    assert list(recorded) == ["first", "outer", "outer.part", "last"]


def test_changes_of_the_script_are_told_from_those_of_an_import(tmp_path: Path) -> None:
    script = (
        "import os, sys, middle; os.environ['A'] = '1'; import first; sys.path.append('/src'); "
        "import last"
    )
    recorded = record(
        tmp_path, script, middle="import os, sys; os.environ['B'] = '2'; sys.path.append('/vendor')"
    )
    assert [(one["environment"], one["path"]) for one in recorded.values()] == [
        ("{}", False),
        ("{b'A': b'1'}", False),
        ("{b'A': b'1'}", True),
    ]


@pytest.mark.parametrize(
    ("before", "source", "is_repeatable"),
    [
        ("pass", "import random; random.random()", True),
        ("import random; random.seed(0)", "import random; random.random()", False),
        ("import random; random.random()", "import random; random.seed(0)", False),
        ("import os; os.environ['A'] = '1'", "import os; os.environ['A'] = '2'", False),
        ("pass", "import own", False),
        pytest.param(
            "import torch; torch.manual_seed(0)",
            "import torch; torch.rand(1)",
            False,
            marks=pytest.mark.slow,
        ),
        pytest.param("pass", GROUP, False, marks=pytest.mark.slow),
    ],
)
def test_record_ends_before_an_import_that_cannot_be_repeated(
    tmp_path: Path, before: str, source: str, is_repeatable: bool
) -> None:
    recorded = record(tmp_path, f"import first; {before}; import middle, last", middle=source)
    assert [name for name in recorded if name != "torch"] == (
        ["first", "middle", "last"] if is_repeatable else ["first"]
    )


@pytest.mark.slow
def test_package_that_is_first_imported_after_the_process_group_is_omitted(tmp_path: Path) -> None:
    recorded = record(tmp_path, f"import first; {GROUP}; import last.part, first.part")
    assert [name for name in recorded if not name.startswith("torch")] == ["first", "first.part"]
    assert recorded["torch"]["shared"] == ["numpy", "torch"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", ["import os; os.environ['A'] = '1'; import torch", "import middle"]
)
def test_torch_is_not_shared_if_a_variable_was_set_before_its_import(
    tmp_path: Path, script: str
) -> None:
    recorded = record(tmp_path, script, middle="import os; os.environ['A'] = '1'; import torch")
    assert not any("torch" in one["shared"] for one in recorded.values())


LAZY_IMPORT = """
import importlib.util, os, sys
spec = importlib.util.find_spec("lazy")
spec.loader = importlib.util.LazyLoader(spec.loader)
lazy = sys.modules["lazy"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(lazy)
"""


def test_recorder_does_not_execute_a_lazy_module(tmp_path: Path) -> None:
    assert "outer" in record(tmp_path, "import outer", outer=LAZY_IMPORT, lazy="raise ValueError")


def test_lazy_module_is_recorded_with_the_environment_of_its_execution(tmp_path: Path) -> None:
    script = LAZY_IMPORT + "os.environ['LATE'] = '1'; lazy.value"
    assert "LATE" in record(tmp_path, script, lazy="value = 1")["lazy"]["environment"]


def test_draw_from_a_replaced_numpy_generator_stops_the_recording(tmp_path: Path) -> None:
    script = "import numpy.random as r; r.set_bit_generator(r.PCG64(0)); import first, draws"
    recorded = record(tmp_path, script, draws="import numpy; numpy.random.rand()")
    assert "first" in recorded
    assert "draws" not in recorded


@pytest.mark.parametrize("setting", ["enable", "disable"])
def test_import_keeps_the_setting_of_the_garbage_collector(tmp_path: Path, setting: str) -> None:
    script = f"import gc; gc.{setting}(); before = gc.isenabled(); import numpy\n"
    assert "numpy" in record(tmp_path, script + "assert gc.isenabled() == before")


def test_only_the_import_of_a_framework_pauses_the_garbage_collector(tmp_path: Path) -> None:
    source = "import gc; was_collecting = gc.isenabled()"
    script = """
import gc, other, transformers
assert other.was_collecting and not transformers.was_collecting and gc.isenabled()
try:
    import peft
except ValueError:
    assert gc.isenabled()
"""
    recorded = record(tmp_path, script, other=source, transformers=source, peft="raise ValueError")
    assert list(recorded) == ["other", "transformers"]
