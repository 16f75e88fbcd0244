"""Static checks that the documentation matches the code. tests/e2e/examples/test_docs.py runs the
examples.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from reknit.cli.app import application
from support.documentation import ROOT, CodeBlock, code_blocks

SOURCE_DIRECTORIES = ("src", "services", "worker", "tests", "bench", "examples", "infra")
SOURCE_SUFFIXES = {
    ".py",
    ".js",
    ".html",
    ".md",
    ".yaml",
    ".yml",
    ".conf",
    ".sbatch",
    ".service",
    ".toml",
}
SHELL_OPERATORS = {";", "&", "&&", "|", "||", "(", ")", "<", ">", ">>"}
# A command can follow one of these words, as in `srun reknit run` and
# `kubectl exec POD -- reknit status`.
COMMAND_PREFIXES = {"$", "--", "exec", "srun", "sudo", "nohup"}


@pytest.fixture(scope="module")
def cli() -> Any:
    return typer.main.get_command(application())


def reknit_commands(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each ``reknit`` command in a shell script."""
    script = re.sub(r"\$\([^()]*\)", "VALUE", script.replace("\\\n", " "))
    for line in script.splitlines():
        if not re.search(r"\breknit ", line):
            continue
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = [";", *lexer, ";"]
        for index, word in enumerate(words):
            previous = words[index - 1]
            if word == "reknit" and (
                previous in SHELL_OPERATORS | COMMAND_PREFIXES or re.match(r"\w+=", previous)
            ):
                end = next(i for i in range(index, len(words)) if words[i] in SHELL_OPERATORS)
                yield words[index + 1 : end]


def unknown_words(command: Any, arguments: list[str]) -> list[str]:
    """Return the subcommands and options in ``arguments`` that the typer command does not have."""
    options = {
        name: parameter
        for parameter in command.params
        for name in (*parameter.opts, *parameter.secondary_opts)
    }
    unknown = []
    remaining = iter(arguments)
    for word in remaining:
        if word in {"-h", "--help"}:
            continue
        if word.startswith("-"):
            name, has_value, _ = word.partition("=")
            option = options.get(name.replace("_", "-"))
            if option is None:
                unknown.append(name)
            elif not option.is_flag and not has_value:
                next(remaining, None)
        elif subcommands := getattr(command, "commands", None):
            return unknown + (
                unknown_words(subcommands[word], list(remaining)) if word in subcommands else [word]
            )
        elif command.name == "run":
            break  # The remaining arguments belong to the user's script.
    return unknown


@pytest.mark.parametrize("block", code_blocks("python"), ids=str)
def test_python_block_compiles(block: CodeBlock) -> None:
    compile("\n" * block.line + block.code, block.page, "exec")


def test_shell_blocks_use_existing_commands_and_options(cli: Any) -> None:
    blocks = code_blocks("bash", "sh", "shell", "console")
    commands = [(block, arguments) for block in blocks for arguments in reknit_commands(block.code)]
    assert commands
    assert [
        f"{block}: {word}"
        for block, arguments in commands
        for word in unknown_words(cli, arguments)
    ] == []


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("reknit missing --job demo", ["missing"]),
        ("reknit checkpoints missing", ["missing"]),
        ("A=1 reknit status --job demo --missing  # --comment", ["--missing"]),
        (
            "srun reknit run --host $(hostname -I) \\\n  --missing=1 train.py --script-option",
            ["--missing"],
        ),
        ("kubectl -n reknit get pods && reknit status | grep --count demo", []),
    ],
)
def test_command_check_reports_unknown_words(cli: Any, script: str, expected: list[str]) -> None:
    assert [
        word for arguments in reknit_commands(script) for word in unknown_words(cli, arguments)
    ] == expected


def test_pages_mentioned_in_the_code_exist() -> None:
    files = [ROOT / "Makefile", ROOT / "pyproject.toml"]
    files += [
        path
        for name in SOURCE_DIRECTORIES
        for path in (ROOT / name).rglob("*")
        if path.suffix in SOURCE_SUFFIXES
    ]
    missing = {
        f"{file.relative_to(ROOT)}: {page}"
        for file in files
        for page in re.findall(r"(?<!\w/)\bdocs/[\w/-]+\.md", file.read_text())
        if not (ROOT / page).is_file()
    }
    assert sorted(missing) == []


def is_test_defined(path: str, name: str) -> bool:
    file = ROOT / path
    return file.is_file() and f"def {name}(" in file.read_text()


def test_tests_mentioned_in_the_pages_exist() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("infra/**/*.md")]
    mentions = [
        (page, path, name)
        for page in pages
        for path, name in re.findall(r"\b(tests/[\w/]+\.py)::(\w+)", page.read_text())
    ]
    assert mentions
    missing = [
        f"{page.relative_to(ROOT)}: {path}::{name}"
        for page, path, name in mentions
        if not is_test_defined(path, name)
    ]
    assert missing == []


def test_each_kind_of_trouble_names_a_test() -> None:
    page = (ROOT / "docs/what-happens-when.md").read_text()
    tested = re.findall(r"^(\[\^[\w-]+\]): `tests/[\w/]+\.py::\w+`$", page, re.MULTILINE)
    troubles = re.findall(r"^\| (?!Trouble \|)(.*?) \|", page, re.MULTILINE)
    assert troubles
    assert [trouble for trouble in troubles if not trouble.endswith(tuple(tested))] == []
