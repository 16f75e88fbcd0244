"""Records the names on which the programs of users rely. Run this file for each release.

A test compares the record of the latest release with the current names, and requires an entry under
"Migration" in CHANGELOG.md for each name that has disappeared.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import reknit
from reknit.config import settings

ROOT = Path(__file__).parents[1]
RECORD = ROOT / "tests/release/public_names.tsv"

# On these pages of docs/reference, a heading is a name, to which the list items below it belong.
_PAGES_OF_SECTIONS = ("alerts", "cli", "events", "python-api")
_PAGES_OF_LISTS = ("metrics", "report", "settings")
_TITLES = ("Common parameters", "Exit codes", "Stable events")
_NAME = r"[\w.-]+"


class PublicName(NamedTuple):
    """A name on a reference page. A flag of a command or a field of an event also has an owner."""

    page: str
    owner: str
    name: str


def current_names() -> set[PublicName]:
    """Return the public names of the working tree, whose reference pages must be current."""
    names = {name for page in (*_PAGES_OF_SECTIONS, *_PAGES_OF_LISTS) for name in _read_page(page)}
    # The pages state a rule for the variables and the keys of the settings, instead of a list.
    for setting in settings.SETTINGS:
        names |= {PublicName("settings", "", name) for name in settings.env_names(setting)}
    names |= {PublicName("python-api", "", f"reknit.{name}") for name in reknit.__all__}
    return names | {PublicName("horovod", "", name) for name in _horovod_names()}


def _read_page(page: str) -> Iterator[PublicName]:
    owner = ""
    for line in (ROOT / f"docs/reference/{page}.md").read_text(encoding="utf-8").splitlines():
        if line.startswith("##") and page in _PAGES_OF_SECTIONS:
            owner = line.strip("#` ")
            if owner not in _TITLES:
                yield PublicName(page, "", owner)
        elif listed := re.search(r"^- (`.*?`)(?::| \()|Accepts (`.*`)\.$", line):
            for name in re.findall(rf"(?:^|, )`\**({_NAME})", listed[1] or listed[2]):
                yield PublicName(page, owner, name)


def _horovod_names() -> list[str]:
    """Read ``__all__`` from the source, because importing the module would import torch."""
    source = (ROOT / "src/reknit/horovod.py").read_text(encoding="utf-8")
    [names] = re.findall(r"^__all__ = (\[.*?\])", source, re.MULTILINE | re.DOTALL)
    return list(ast.literal_eval(names))


def recorded_names() -> tuple[str, set[PublicName]]:
    """Return the version and the public names of the latest release."""
    version, *lines = RECORD.read_text(encoding="utf-8").splitlines()
    return version, {PublicName(*line.split("\t")) for line in lines}


def unannounced(removed: set[PublicName], changelog: str, version: str) -> list[PublicName]:
    """Return the removed names that no migration since `version` mentions in code style."""
    later_releases, _ = changelog.split(f"\n## [{version}]")
    migrations = re.findall(
        r"^### Migration.*?(?=^##|\Z)", later_releases, re.MULTILINE | re.DOTALL
    )
    spans = re.findall(r"`([^`]+)`", "".join(migrations))

    def is_mentioned(name: str) -> bool:
        return any(re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", span) for span in spans)

    return sorted(
        each
        for each in removed
        if PublicName(each.page, "", each.owner) not in removed and not is_mentioned(each.name)
    )


if __name__ == "__main__":
    rows = ["\t".join(name) for name in sorted(current_names())]
    RECORD.write_text("\n".join([reknit.__version__, *rows]) + "\n", encoding="utf-8")
