"""The layout of `reknit report`."""

from reknit.cli.report import _wrap_list


def test_phases_are_wrapped_only_between_phases() -> None:
    phases = ["waiting for nodes 3 min 20 s", *["restoring 2.9 s"] * 12]

    lines = _wrap_list(phases).splitlines()

    assert len(lines) > 1
    assert [phase for line in lines for phase in line.strip(" ,").split(", ")] == phases
