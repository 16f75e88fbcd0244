"""Generates the pages in docs/reference from the code. `make reference` runs this file.

The text above a page's `MARKER` is written by hand. The Python API is read from its source, because
importing it would import torch, transformers and Lightning.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import typer.main

from reknit import errors, events
from reknit.cli.app import application
from reknit.cli.run import MODE_SECTIONS
from reknit.config import settings
from reknit.job.status.alerts import AlertType
from reknit.services.monitor import metrics

Function = ast.FunctionDef | ast.AsyncFunctionDef

ROOT = Path(__file__).parents[1]
MARKER = "<!-- `make reference` generates the rest of this page. -->"

API = {
    "reknit.State": "worker/state/api.py",
    "reknit.accumulation_steps": "worker/state/accumulation.py",
    "reknit.transformers.attach": "worker/integrations/transformers/training.py",
    "reknit.lightning.attach": "worker/integrations/lightning/fit.py",
    "reknit.log": "worker/process/metrics.py",
    "reknit.load": "src/reknit/checkpoint/export.py",
    "reknit.subscribe": "src/reknit/launcher/subscription.py",
    "reknit.join": "worker/ring/api.py",
    "reknit.Ring": "worker/ring/api.py",
    "reknit.Step": "worker/ring/step.py",
    "reknit.GradientNoise": "worker/ring/gradients/accumulation.py",
    "reknit.lease": "worker/leases/api.py",
    "Lease": "worker/leases/api.py",
    "Shard": "worker/leases/api.py",
    "reknit.open": "worker/leases/file_cache.py",
}
INTERNAL_METHODS = {"Step.check_finished"}


def _prose(text: str) -> str:
    """Convert help text to one line of Markdown, with flags and variables formatted as code."""
    text = re.sub(r":\w+:`~?", "`", text).replace("``", "`")
    parts = " ".join(text.split()).split("`")
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"([*\[\]])", r"\\\1", parts[index]).replace("<", "&lt;")
        parts[index] = re.sub(r"(?<![\w-])(--[a-z][\w-]*|[A-Z]+(?:_[A-Z]+)+)\b", r"`\1`", escaped)
    return "`".join(parts)


def _summary(docstring: str | None) -> str:
    return _prose((docstring or "").partition("\n\n")[0])


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _list(items: Iterable[str]) -> str:
    return "\n".join(f"- {item}" for item in items)


def _python_api() -> Iterator[str]:
    for name, file in API.items():
        module = ast.parse((ROOT / file).read_text(encoding="utf-8"))
        node = _definitions(module)[name.rpartition(".")[2]]
        yield f"## {name}"
        yield from _describe(node)
        if isinstance(node, ast.ClassDef):
            for method in _members(node, properties=False):
                yield f"### {node.name}.{method.name}"
                yield from _describe(method)
    yield "## reknit.errors"
    yield _list(f"`{name}`: {_summary(getattr(errors, name).__doc__)}" for name in errors.__all__)


def _definitions(parent: ast.Module | ast.ClassDef) -> dict[str, Any]:
    kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    return {node.name: node for node in parent.body if isinstance(node, kinds)}


def _members(owner: ast.ClassDef, *, properties: bool) -> Iterator[Function]:
    for name, node in _definitions(owner).items():
        is_public = not name.startswith("_") and f"{owner.name}.{name}" not in INTERNAL_METHODS
        is_property = "property" in map(ast.unparse, node.decorator_list)
        if is_public and is_property == properties:
            yield node


def _describe(node: ast.ClassDef | Function) -> Iterator[str]:
    """Yield the signature, summary, arguments, attributes, result and exceptions."""
    docstring = ast.get_docstring(node) or ""
    arguments = _section(docstring, "Args")
    if not isinstance(node, ast.ClassDef):
        yield _signature(node.name, node)
    elif arguments and (constructor := _definitions(node).get("__init__")):
        yield _signature(node.name, constructor)
    yield _summary(docstring)

    entries = _split_entries(arguments + _section(docstring, "Attributes"))
    if isinstance(node, ast.ClassDef):
        entries += [(one.name, ast.get_docstring(one)) for one in _members(node, properties=True)]
    yield _list(f"`{name}`: {_summary(text)}" for name, text in entries)
    if result := _section(docstring, "Returns"):
        yield f"*Returns:* {_prose(result)}"
    for name, condition in _split_entries(_section(docstring, "Raises")):
        yield f"*Raises* `{name}`: {_prose(condition)}"


def _section(docstring: str, title: str) -> str:
    match = re.search(rf"^{title}:\n((?: .*\n)+)", docstring + "\n", re.MULTILINE)
    return textwrap.dedent(match[1]) if match else ""


def _split_entries(section: str) -> list[Any]:
    """Return the name and the text of each entry in a section of a docstring."""
    return re.findall(r"^(\S[^:]*):(.*(?:\n .*)*)", section, re.MULTILINE)


def _signature(name: str, function: Function) -> str:
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    parameters = re.sub(r"^self(, /)?(, )?", "", ast.unparse(function.args))
    prefix = "async " if isinstance(function, ast.AsyncFunctionDef) else ""
    return f"`{prefix}{name}({parameters})`"


def _cli() -> Iterator[str]:
    commands = dict(_commands("reknit", typer.main.get_command(application())))
    common = commands["reknit checkpoints show"].params  # It has no parameter of its own.
    yield "## Common parameters"
    yield _list(_entry([_name(one)], "", one.help, None) for one in common)

    described = {parameter.help for parameter in common}
    described |= {settings.field_of(name).metadata["doc"] for name in settings.NAMES}
    for path, command in commands.items():
        yield f"## {path}"
        listed, entries = [], []
        for parameter in command.params:
            if parameter.hidden or (path == "reknit run" and parameter.name in settings.NAMES):
                continue
            if parameter.help in described:
                listed.append(_name(parameter))
            else:
                entries.append(_parameter(parameter))
        yield _summary(command.help) + (f" Accepts {_names(listed)}." if listed else "")
        yield _list(entries)


def _commands(path: str, group: Any) -> Iterator[tuple[str, Any]]:
    for name, command in sorted(group.commands.items()):  # Imports determine their order.
        if command.hidden:
            continue
        if hasattr(command, "commands"):
            yield from _commands(f"{path} {name}", command)
        else:
            yield f"{path} {name}", command


def _name(parameter: Any) -> str:
    is_argument = parameter.param_type_name == "argument"
    return parameter.metavar.strip("[]") if is_argument else parameter.opts[0]


def _parameter(parameter: Any) -> str:
    value = parameter.metavar or parameter.name.upper()
    if parameter.param_type_name == "argument":
        return _entry([value], "", parameter.help, parameter.default)
    flags = [*parameter.opts, *parameter.secondary_opts]
    return _entry(flags, "" if parameter.is_flag else value, parameter.help, parameter.default)


def _entry(names: Sequence[str], value: str, text: str, default: object) -> str:
    entry = f"{_names([f'{names[0]} {value}'.strip(), *names[1:]])}: {_prose(text)}"
    if default is True:
        return f"{entry} Default: on."
    if not default:
        return entry
    return f"{entry} Default: `{str(default).removesuffix('.0')}`."


def _settings() -> Iterator[str]:
    for title, group in settings.GROUPS.items():
        yield f"## {title if title == 'torchrun' else title.capitalize()} settings"
        yield _summary(inspect.getdoc(group))
        for modes in (settings.BOTH, *MODE_SECTIONS):
            fields = [one for one in dataclasses.fields(group) if one.metadata["modes"] == modes]
            if fields and modes != settings.BOTH:
                yield f"**{MODE_SECTIONS[modes]}**"
            yield _list(_setting(field) for field in fields)


def _setting(field: dataclasses.Field[Any]) -> str:
    flags, text = field.metadata["flags"], field.metadata["doc"]
    variable = settings.env_names(field.name)[0]
    if flags is None:
        return _entry([variable], "", text, field.default)
    regular_flag = "--" + field.name.replace("_", "-")
    names = list(flags or [regular_flag])
    if names[0] != regular_flag:
        names.append(variable)
    value = "" if isinstance(field.default, bool) else field.metadata["metavar"]
    return _entry(names, value, text, field.default)


def _events() -> Iterator[str]:
    structs = list(events.STABLE_EVENTS)
    records = {record.__name__: record for record in events.Record.__subclasses__()}
    for struct in structs:  # The list grows by the records that the fields refer to.
        [definition] = ast.parse(inspect.getsource(struct)).body
        fields: dict[str, list[str]] = {}
        for node in definition.body:
            if isinstance(node, ast.AnnAssign):
                fields.setdefault(ast.unparse(node.annotation), []).append(ast.unparse(node.target))
        is_event = struct in events.STABLE_EVENTS
        yield f"### {events.kind_of(struct) if is_event else struct.__name__}"
        yield _summary(struct.__doc__) + (f" Class: `{struct.__name__}`." if is_event else "")
        yield _list(f"{_names(names)}: `{annotation}`" for annotation, names in fields.items())
        mentioned = re.findall(r"\w+", " ".join(fields))
        structs.extend(records.pop(name) for name in mentioned if name in records)


def _alerts() -> Iterator[str]:
    for name in sorted({alert.value.name for alert in AlertType}):
        variants = [alert.value for alert in AlertType if alert.value.name == name]
        yield f"## {name}"
        yield _list(
            f"**{alert.severity.capitalize()}**{f' (`{alert.variant}`)' if alert.variant else ''}: "
            f"{_prose(alert.description)} {_prose(alert.action)}"
            for alert in sorted(variants, key=lambda alert: alert.variant)
        )


def _metrics() -> Iterator[str]:
    for kind, declarations in metrics.METRICS.items():
        suffix = "_total" if kind == "counter" else ""
        yield f"## {kind.capitalize()}s"
        yield _list(
            f"`reknit_{name}{suffix}{{{','.join(labels.split())}}}`: {_prose(text)}"
            for name, (labels, text) in sorted(declarations.items())
        )


GENERATORS = {
    "python-api.md": _python_api,
    "cli.md": _cli,
    "settings.md": _settings,
    "events.md": _events,
    "alerts.md": _alerts,
    "metrics.md": _metrics,
}


def render_pages() -> dict[Path, str]:
    """Return the text that each page should have."""
    pages = {}
    for name, generate in GENERATORS.items():
        page = ROOT / "docs/reference" / name
        introduction, _ = page.read_text(encoding="utf-8").split(MARKER)
        pages[page] = introduction + "\n\n".join([MARKER, *filter(None, generate())]) + "\n"
    return pages


if __name__ == "__main__":
    for path, markdown in render_pages().items():
        path.write_text(markdown, encoding="utf-8")
