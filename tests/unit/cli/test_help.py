"""The layout of `reknit --help` and of the help of each command."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from reknit.cli.app import COMMAND_SECTIONS, application
from reknit.cli.run import COMMON_OPTIONS, MODE_SECTIONS, OPTION_SECTIONS
from reknit.config.settings import SETTINGS, flag_of
from reknit.events.options import BOTH


def help_text(*command: str, flag: str = "--help") -> str:
    """Return the help as it appears on a terminal with 80 columns, of which click uses 78."""
    result = CliRunner().invoke(application(), [*command, flag], terminal_width=78)
    assert result.exit_code == 0, result.output
    return result.stdout


def sections(text: str) -> dict[str, list[str]]:
    """Return the first word of each entry, by section title."""
    found = re.findall(r"^(\S.*):\n((?:  .*\n)+)", text, re.MULTILINE)
    return {
        title: re.findall(r"^  (?:-\w, )?([^\s,]+)", body, re.MULTILINE) for title, body in found
    }


def command_paths(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    yield path
    for name, child in getattr(command, "commands", {}).items():
        yield from command_paths(child, (*path, name))


def test_help_lists_each_command_in_its_section() -> None:
    shown = sections(help_text())
    del shown["Options"]
    assert list(shown.items()) == [
        (title, list(names)) for title, names in COMMAND_SECTIONS.items()
    ]


def test_command_summaries_fit_on_one_line() -> None:
    assert not re.findall(r"^   .*", help_text(), re.MULTILINE)


@pytest.mark.parametrize(
    "path", list(command_paths(typer.main.get_command(application()))), ids=" ".join
)
def test_help_is_not_truncated_and_fits_80_columns(path: tuple[str, ...]) -> None:
    lines = help_text(*path).splitlines()
    assert not [line for line in lines if len(line) > 80 or re.search(r"[a-z,;:]\.\.\.$", line)]


def test_run_help_shows_only_the_common_options() -> None:
    shown = sections(help_text("run"))
    del shown["Arguments"]
    assert shown.pop("Other options") == ["--help-all", "--help"]
    assert shown == {title: list(map(flag_of, names)) for title, names in COMMON_OPTIONS.items()}
    assert sum(map(len, shown.values())) <= 20


def test_run_help_all_groups_the_flags_by_mode() -> None:
    declared = {flag_of(name): setting.modes for name, setting in SETTINGS.items()}
    modes_by_title = {title: modes for modes, title in MODE_SECTIONS.items()}
    for title, flags in sections(help_text("run", flag="--help-all")).items():
        assert {declared.get(flag, BOTH) for flag in flags} == {modes_by_title.get(title, BOTH)}, (
            title
        )


def test_run_help_all_lists_each_flag_once() -> None:
    shown = [
        flag
        for flags in sections(help_text("run", flag="--help-all")).values()
        for flag in flags
        if flag.startswith("--")
    ]
    visible = [name for name in SETTINGS if SETTINGS[name].flags is not None]
    expected = [flag_of(name) for name in visible]
    assert sorted(shown) == sorted([*expected, "--help", "--help-all"])
    assert {name for names in OPTION_SECTIONS.values() for name in names} <= set(visible)
