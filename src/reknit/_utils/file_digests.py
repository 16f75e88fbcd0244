"""Hashes a run's source files and configuration files, without their comments and formatting.

Records of runs store these digests, so a change of the hashed bytes would appear as an edit.
"""

from __future__ import annotations

import ast
import configparser
import importlib
import json
import os
import tempfile
import tomllib
import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import xxhash

from .atomic_file import own_directory

MAX_FILE_BYTES = 4 << 20
"""A larger file is assumed to be data."""


def text_digest(content: bytes) -> str:
    """Return a digest that ignores only line endings, which a checkout may convert."""
    return xxhash.xxh3_64_hexdigest(b"\n".join(content.splitlines()))


def source_digest(source: bytes) -> str:
    """Return a digest of the syntax tree of Python code, or of its text if it has none."""
    key = text_digest(source)
    # Parsing a large project takes seconds, which each restart would otherwise spend again.
    with suppress(OSError, ValueError):
        if len(cached := (_cache_directory() / key).read_text()) == len(key):
            return cached
    try:
        with warnings.catch_warnings(action="ignore"):  # The import reports an invalid escape.
            # Unlike `ast.dump`, this omits the fields that each version of Python adds.
            digest = text_digest(ast.unparse(ast.parse(source)).encode())
    except (SyntaxError, ValueError, RecursionError):
        return key
    with suppress(OSError):
        (_cache_directory() / key).write_text(digest)
    return digest


def _cache_directory() -> Path:
    return own_directory(Path(tempfile.gettempdir(), f"reknit-digests-{os.getuid()}"))


def _parse_yaml(content: bytes) -> object:
    # A script that reads YAML has this package. Its base loader accepts any tag, but leaves all
    # scalars as strings, so it is only the second choice.
    yaml = importlib.import_module("yaml")
    try:
        return list(yaml.safe_load_all(content))
    except yaml.constructor.ConstructorError:
        tags = [event.tag for event in yaml.parse(content) if getattr(event, "tag", None)]
        return tags, list(yaml.load_all(content, yaml.BaseLoader))


def _parse_ini(content: bytes) -> object:
    parser = configparser.RawConfigParser()
    parser.read_string(content.decode("utf-8-sig"))
    return {name: dict(section) for name, section in parser.items()}


_PARSERS: dict[str, Callable[[bytes], object]] = {
    ".json": json.loads,
    ".yaml": _parse_yaml,
    ".yml": _parse_yaml,
    ".toml": lambda content: tomllib.loads(content.decode("utf-8-sig")),
    ".ini": _parse_ini,
    ".cfg": _parse_ini,
    ".py": source_digest,
}
CONFIGURATION_SUFFIXES = tuple(_PARSERS.keys() - {".py"})


def file_digest(name: str, content: bytes) -> str:
    """Return a digest of the values in a file of a known format, or else of its text."""
    if parse := _PARSERS.get(Path(name).suffix.lower()):
        with suppress(Exception):  # The script may accept more than the parser does.
            content = json.dumps(parse(content), sort_keys=True, default=str).encode()
    return text_digest(content)


def read_small_file(path: str | Path) -> bytes | None:
    """Return the content of a regular file of at most `MAX_FILE_BYTES`, or else None."""
    with suppress(OSError, ValueError):
        if (file := Path(path)).is_file() and file.stat().st_size <= MAX_FILE_BYTES:
            return file.read_bytes()
    return None


def named_files(args: Iterable[str]) -> list[str]:
    """Return the files that arguments name, as in `a.yaml`, `--config=a.yaml` and `@a.txt`."""
    names = (name for arg in args for name in (arg, arg.partition("=")[2], arg.removeprefix("@")))
    # Unlike `Path.is_file`, this accepts an argument that is too long for a path.
    return [name for name in dict.fromkeys(names) if os.path.isfile(name)]  # noqa: PTH113
