"""A worker knows whether its guards have made the script's setup differ from a main process's."""

from __future__ import annotations

import pytest

from reknit.worker.trainer.roles.process_index import Index, Role

LIBRARY = """
def should_save(): return index == 0
def is_main_process(rank): return rank in [-1, 0]
def create_directory(): return "created" if should_save() else None
"""


def run_setup(code: str, role: Role) -> None:
    names = {"index": Index(0, role, is_local=False), "rank": Index(-1, role, is_local=True)}
    library = {"__name__": "transformers.trainer", **names}
    exec(LIBRARY, library)
    exec(compile(code, "train.py", "exec"), library | {"__name__": "__main__"})


@pytest.mark.parametrize(
    "code",
    ["rank in (-1, 0)", "not index", "index == 0", "should_save()", "is_main_process(rank)"],
)
def test_guard_that_the_script_reads_is_a_difference(code: str) -> None:
    role = Role(is_main=False, is_local_main=False)
    run_setup(code, role)
    assert role.differed_at == "train.py:1"


@pytest.mark.parametrize(
    "code", ["create_directory()", "7 + index", "0 <= index < 1", "rank in (-1, 0)", "rank != -1"]
)
def test_result_that_the_main_process_has_too_is_no_difference(code: str) -> None:
    role = Role(is_main=False, is_local_main=True)
    run_setup(code, role)
    assert not role.differed_at


def test_guard_in_the_training_is_no_difference() -> None:
    role = Role(is_main=False, is_local_main=False, is_in_setup=False)
    run_setup("index == 0", role)
    assert not role.differed_at
