"""An MkDocs hook that generates the reference pages from the code.

A page requests generated content with a sentence that `on_page_markdown` replaces. The output uses
headings and definition lists, because wide tables are unreadable on a phone. This module imports
neither MkDocs nor torch.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import typer.main

from reknit import events
from reknit.cli.app import application
from reknit.cli.run import MODE_SECTIONS
from reknit.config import settings
from reknit.job.status.alerts import AlertType
from reknit.services.monitor import metrics


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replace the markers in a page with generated Markdown.

    MkDocs calls this function for every page.
    """
    marker = (
        r"\*`make docs` generates the ([\w-]+) reference from the code, and inserts it here\.\*"
    )
    return re.sub(marker, lambda match: "\n\n".join(GENERATORS[match[1]]()), markdown)


def _prose(text: str) -> str:
    """Convert help text to one Markdown paragraph, with flags and variables formatted as code."""
    parts = " ".join(text.replace("``", "`").split()).split("`")
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"([*\[\]])", r"\\\1", parts[index]).replace("<", "&lt;")
        parts[index] = re.sub(r"(?<![\w-])(--[a-z][\w-]*|[A-Z]+(?:_[A-Z]+)+)\b", r"`\1`", escaped)
    return "`".join(parts)


def _paragraphs(text: str) -> Iterator[str]:
    """Convert a docstring or help text to Markdown blocks.

    Indented and preformatted paragraphs become code.
    """
    for paragraph in filter(str.strip, inspect.cleandoc(text).partition("\f")[0].split("\n\n")):
        if paragraph.startswith(("\b", " ")) or "\n " in paragraph:
            code = textwrap.dedent(paragraph.removeprefix("\b").strip("\n"))
            yield f"```text\n{code}\n```"
        else:
            yield _prose(paragraph)


def _definition(term: str, *lines: str) -> str:
    return f"{term}\n:   " + "<br>".join(lines)


def cli() -> Iterator[str]:
    """Yield the usage, description and options of every command."""
    root = typer.main.get_command(application())
    yield from _subcommands(root, root.context_class(root, info_name="reknit"), level=2)


def _subcommands(group: Any, parent: Any, level: int) -> Iterator[str]:
    for name in group.list_commands(parent):
        command = group.get_command(parent, name)
        if command.hidden:
            continue
        context = command.context_class(command, info_name=name, parent=parent)
        yield f"{'#' * level} {context.command_path}"
        usage = " ".join(piece.strip("{}") for piece in command.collect_usage_pieces(context))
        yield f"```text\n{context.command_path} {usage}\n```"
        yield from _paragraphs(command.help or "")
        for parameter in command.params:
            # The settings page describes the flags that `reknit run` generates from the settings.
            is_setting = context.command_path == "reknit run" and parameter.name in settings.NAMES
            if not is_setting and (record := parameter.get_help_record(context)):
                term = (
                    record[0].partition(" <")[0]
                    if parameter.param_type_name == "argument"
                    else record[0]
                )
                yield _definition(f"`{term}`", _prose(record[1]))
        if context.command_path == "reknit run":
            yield "For the flags of this command, see [Settings](settings.md)."
        if hasattr(command, "list_commands"):
            yield from _subcommands(command, context, level + 1)


def all_settings() -> Iterator[str]:
    """Yield the flag, environment variables, default and help text of every setting."""
    for title, group in settings.GROUPS.items():
        yield f"## {title if title == 'torchrun' else title.capitalize()} settings"
        yield _prose(re.sub(r" See docs/\S+", "", inspect.getdoc(group) or ""))
        yield from (
            _setting(field)
            for field in dataclasses.fields(group)
            if field.metadata["modes"] == settings.BOTH
        )
    for modes, title in MODE_SECTIONS.items():
        yield f"## {title}"
        yield from (
            _setting(settings.field_of(name))
            for name in settings.NAMES
            if settings.modes_of(name) == modes
        )


def _setting(field: dataclasses.Field[Any]) -> str:
    variables = ", ".join(f"`{name}`" for name in settings.env_names(field.name))
    details = f"Key: `{field.name}`. Environment: {variables}."
    if field.metadata["modes"] != settings.BOTH:
        details += f" Group: {settings.group_of(field.name)}."
    if field.default not in ("", None):
        default = str(field.default).lower() if isinstance(field.default, bool) else field.default
        details = f"Default: `{default}`. {details}"
    return _definition(_flags(field), _prose(field.metadata["doc"]), f"<small>{details}</small>")


def _flags(field: dataclasses.Field[Any]) -> str:
    flags, name = field.metadata["flags"], field.name.replace("_", "-")
    if flags is None:
        return f"`{settings.env_names(field.name)[0]}`"
    if isinstance(field.default, bool):
        return ", ".join(f"`{flag}`" for flag in flags or (f"--{name}", f"--no-{name}"))
    return ", ".join(f"`{flag} {field.metadata['metavar']}`" for flag in flags or (f"--{name}",))


def stable_events() -> Iterator[str]:
    """Yield the description and fields of each stable event and of the records in it."""
    annotations = ""
    for event in events.STABLE_EVENTS:
        yield f"### {events.kind_of(event)}"
        yield f"**Stable.** Python class: `reknit.events.{event.__name__}`."
        yield from _struct(event)
        annotations += f" {event.__annotations__}"
    for record in events.Record.__subclasses__():
        if re.search(rf"\b{record.__name__}\b", annotations):
            yield f"### {record.__name__} record"
            yield from _struct(record)
            annotations += f" {record.__annotations__}"


def _struct(struct: type) -> Iterator[str]:
    """Yield the docstring and fields of a struct.

    A field is described by the comments or the string next to it.
    """
    yield from _paragraphs(struct.__doc__ or "")
    source = inspect.getsource(struct)
    lines, body = source.splitlines(), ast.parse(source).body[0].body
    for node, following in itertools.zip_longest(body, body[1:]):
        if isinstance(node, ast.AnnAssign):
            above = itertools.takewhile(
                lambda line: line.lstrip().startswith("#"), reversed(lines[: node.lineno - 1])
            )
            comments = [*reversed(list(above)), lines[node.end_lineno - 1][node.end_col_offset :]]
            text = " ".join(comment.strip().removeprefix("#") for comment in comments)
            if isinstance(following, ast.Expr):
                text += f" {ast.literal_eval(following.value)}"
            yield (
                f"- **`{ast.unparse(node.target)}`** (`{ast.unparse(node.annotation)}`) "
                f"{_prose(text)}"
            )


def internal_events() -> Iterator[str]:
    """Yield the name and summary of every event that is not stable."""
    for event in sorted(
        set(events.Event.__subclasses__()) - set(events.STABLE_EVENTS), key=events.kind_of
    ):
        yield _definition(f"`{events.kind_of(event)}`", next(_paragraphs(event.__doc__ or ""), ""))


def alerts() -> Iterator[str]:
    """Yield the severity, condition and recommended action of every alert and its variants."""
    definitions = sorted((alert.value for alert in AlertType), key=lambda alert: alert.name)
    for name, variants in itertools.groupby(definitions, key=lambda alert: alert.name):
        yield f"## {name}"
        for alert in variants:
            term = f"**{alert.severity.capitalize()}**" + (
                f", variant `{alert.variant}`" if alert.variant else ""
            )
            yield _definition(term, _prose(alert.description), f"*Action:* {_prose(alert.action)}")


def all_metrics() -> Iterator[str]:
    """Yield the type, labels and help text of every Prometheus metric."""
    entries = {}
    for kind, declarations in metrics.METRICS.items():
        suffix = "_total" if kind == "counter" else ""
        for name, (labels, help_text) in declarations.items():
            listed = ", ".join(f"`{label}`" for label in labels.split())
            details = f"{kind.capitalize()}. Labels: {listed}."
            entries[f"reknit_{name}{suffix}"] = f"{_prose(help_text)}<br><small>{details}</small>"
    for name, text in sorted(entries.items()):
        yield f"`{name}`\n:   {text}"


GENERATORS = {
    "cli": cli,
    "settings": all_settings,
    "stable-events": stable_events,
    "internal-events": internal_events,
    "alerts": alerts,
    "metrics": all_metrics,
}
