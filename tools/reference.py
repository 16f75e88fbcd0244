"""Generates the pages in docs/reference from the code. `make reference` runs this file.

The text above a page's `MARKER` is written by hand. griffe reads the Python API from its source,
because importing it would import torch, transformers and Lightning.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import griffe
import typer.main

from reknit import errors, events
from reknit.cli.app import application
from reknit.cli.run import MODE_SECTIONS
from reknit.config import settings
from reknit.events.options import BOTH, Setting
from reknit.job.status.alerts import AlertType
from reknit.services.monitor import metrics

ROOT = Path(__file__).parents[1]
MARKER = "<!-- `make reference` generates the rest of this page. -->"
SIGNATURE_WIDTH = 88

# Only the last part of a name in `reknit.worker` is shown, because scripts do not import it.
API = (
    "reknit.State",
    "reknit.worker.api.Loop",
    "reknit.accumulation_steps",
    "reknit.transformers.attach",
    "reknit.lightning.attach",
    "reknit.log",
    "reknit.load",
    "reknit.subscribe",
    "reknit.join",
    "reknit.Ring",
    "reknit.Step",
    "reknit.GradientNoise",
    "reknit.lease",
    "reknit.worker.leases.api.Lease",
    "reknit.worker.leases.api.Shard",
    "reknit.open",
)
INTERNAL_MEMBERS = {"State.__dict__", "Step.check_finished"}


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
    for path in API:
        definition = _find(path)
        yield f"## {definition.name if path.startswith('reknit.worker.') else path}"
        yield from _describe(definition)
        for name, member in definition.members.items():
            is_private = name.startswith("_") and not name.endswith("__")
            qualified_name = f"{definition.name}.{name}"
            if member.docstring and not is_private and qualified_name not in INTERNAL_MEMBERS:
                yield f"### `{qualified_name}`"
                yield from _describe(member)
    yield "## reknit.errors"
    for name in errors.__all__:
        yield f"### `{name}`"
        yield from _describe(_find(f"reknit.errors.{name}"))


@functools.cache
def _module(path: str) -> griffe.Module:
    """Parse one module. `griffe.load` would parse the whole package, which takes seconds."""
    package, _, name = path.rpartition(".")
    stem = ROOT.joinpath("src", *path.split("."))
    file = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
    parent = _module(package) if package else None
    module = griffe.visit(name, file, file.read_text(encoding="utf-8"), parent=parent)
    griffe.DataclassesExtension().on_package(pkg=module)
    return module


def _find(path: str) -> Any:
    """Return the definition of a name in a module, following imports."""
    module, _, name = path.rpartition(".")
    member = _module(module).members[name]
    return _find(member.target_path) if member.is_alias else member


def _describe(definition: Any) -> Iterator[str]:
    """Yield the declaration of a function, class or property, and its whole docstring."""
    sections = definition.docstring.parse("google", returns_multiple_items=False, warnings=False)
    if definition.is_function:
        yield _python(_signature(definition))
    elif definition.is_attribute:
        yield f"Property of type `{_code(definition.annotation)}`."
    elif any(isinstance(section, griffe.DocstringSectionParameters) for section in sections):
        constructor = _signature(definition.members["__init__"], indent="    ")
        yield _python(f"class {definition.name}:\n{constructor}")
    elif definition.bases:  # Scripts do not call the constructor of such a class.
        yield f"Bases: {_names(map(_code, definition.bases))}."
    for section in sections:
        yield from _section(section)


def _section(section: griffe.DocstringSection) -> Iterator[str]:
    match section:
        case griffe.DocstringSectionText():
            text, _, example = section.value.partition("Example::\n")
            yield from map(_paragraph, text.split("\n\n"))
            if example:
                yield "**Example**"
                yield _python(textwrap.dedent(example).strip())
        case griffe.DocstringSectionParameters():
            yield "**Arguments**"
            yield _list(f"`{one.name}`: {_paragraph(one.description)}" for one in section.value)
        case griffe.DocstringSectionAttributes():
            yield "**Attributes**"
            yield _list(
                f"`{one.name}` (`{_code(one.annotation)}`): {_paragraph(one.description)}"
                for one in section.value
            )
        case griffe.DocstringSectionRaises():
            yield "**Raises**"
            yield _list(
                f"`{one.annotation}`: {_paragraph(one.description)}" for one in section.value
            )
        case griffe.DocstringSectionReturns() | griffe.DocstringSectionYields():
            [result] = section.value
            yield f"**{section.kind.value.capitalize()}:** {_paragraph(result.description)}"
        case _:
            raise NotImplementedError(f"cannot render a docstring's {section.kind.value} section")


def _paragraph(text: str) -> str:
    """Convert a paragraph of a docstring to Markdown. Unlike help text, it can have emphasis."""
    markdown = _prose(text).replace(r"\*", "*")
    return re.sub(r"\bdocs/([\w/-]+\.md)", r"[\g<0>](../\1)", markdown)


def _python(code: str) -> str:
    return f"```python\n{code}\n```"


def _signature(function: griffe.Function, indent: str = "") -> str:
    kinds = griffe.ParameterKind
    parameters: list[str] = []
    for parameter in function.parameters:
        has_star = any(one.startswith("*") for one in parameters)
        if parameter.kind is kinds.keyword_only and not has_star:
            parameters.append("*")
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
        annotation = f": {_code(parameter.annotation)}" if parameter.annotation else ""
        default = f" = {_code(parameter.default)}" if parameter.default and not stars else ""
        parameters.append(f"{stars}{parameter.name}{annotation}{default}")

    start = f"{indent}{'async ' if 'async' in function.labels else ''}def {function.name}("
    end = f") -> {_code(function.returns)}: ..."
    line = start + ", ".join(parameters) + end
    if len(line) <= SIGNATURE_WIDTH:
        return line
    return "\n".join([start, *(f"{indent}    {one}," for one in parameters), indent + end])


def _code(expression: griffe.Expr | str) -> str:
    """Return a type or a default, with the values of reknit's constants and type aliases."""
    if isinstance(expression, str):
        return expression.replace("'", '"')
    if not isinstance(expression, griffe.ExprName):
        return "".join(map(_code, expression.iterate(flat=True)))
    if expression.canonical_path.startswith("reknit."):
        definition = _find(expression.canonical_path)
        # The value of a type variable is a call.
        if definition.is_attribute and not isinstance(definition.value, griffe.ExprCall):
            return _code(definition.value)
    return expression.name


def _cli() -> Iterator[str]:
    commands = dict(_commands("reknit", typer.main.get_command(application())))
    common = commands["reknit checkpoints show"].params  # It has no parameter of its own.
    yield "## Common parameters"
    yield _list(_entry([_name(one)], "", one.help, None) for one in common)

    described = {parameter.help for parameter in common}
    described |= {setting.doc for setting in settings.SETTINGS.values()}
    for path, command in commands.items():
        yield f"## {path}"
        listed, entries = [], []
        for parameter in command.params:
            if parameter.hidden or (path == "reknit run" and parameter.name in settings.SETTINGS):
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
    sections: dict[str, dict[str, Setting]] = {}
    for name, setting in settings.SETTINGS.items():
        sections.setdefault(setting.section, {})[name] = setting
    for title, section in sections.items():
        yield f"## {title if title == 'torchrun' else title.capitalize()} settings"
        yield _summary(inspect.getdoc(settings.GROUPS[title]))
        for modes in (BOTH, *MODE_SECTIONS):
            entries = [_setting(name, one) for name, one in section.items() if one.modes == modes]
            if entries and modes != BOTH:
                yield f"**{MODE_SECTIONS[modes]}**"
            yield _list(entries)


def _setting(name: str, setting: Setting) -> str:
    variable = settings.env_names(name)[0]
    if setting.flags is None:
        return _entry([variable], "", setting.doc, setting.default)
    regular_flag = "--" + name.replace("_", "-")
    names = setting.flags.split() or [regular_flag]
    if names[0] != regular_flag:
        names.append(variable)
    value = "" if isinstance(setting.default, bool) else setting.metavar
    return _entry(names, value, setting.doc, setting.default)


def _annotations(struct: type) -> Iterator[tuple[str, str]]:
    """Yield the name of each field, and its type as it is written in the source."""
    for base in struct.__mro__:
        if not base.__module__.startswith(events.__name__):
            continue
        [definition] = ast.parse(inspect.getsource(base)).body
        for node in definition.body:
            if isinstance(node, ast.AnnAssign):
                annotation = node.annotation
                if ast.unparse(annotation).startswith("Annotated["):
                    annotation = annotation.slice.elts[0]
                yield ast.unparse(node.target), ast.unparse(annotation)


def _events() -> Iterator[str]:
    structs = list(events.STABLE_EVENTS)
    records = {record.__name__: record for record in events.Record.__subclasses__()}
    for struct in structs:  # The list grows by the records that the fields refer to.
        fields: dict[str, list[str]] = {}
        for name, annotation in _annotations(struct):
            fields.setdefault(annotation, []).append(name)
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
