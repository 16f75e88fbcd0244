"""Divides the commands of `reknit --help` and the options of `reknit run` into sections.

typer's own help panels need its rich renderer, which is slow to import and truncates long flags at
80 columns. The context and formatter arguments are typed as `Any` because typer does not export
their classes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from reknit._utils import output
from reknit.config.settings import NAMES, RESTART, RING, group_of, modes_of

COMMAND_SECTIONS = {
    "Training": ("run", "stop", "restart", "scale", "drain", "checkpoints", "rm"),
    "Monitoring": ("status", "report", "dashboard", "alerts", "events"),
    "Data": ("ledger", "shards"),
    "Cluster": ("up", "down", "secure", "service"),
    "Troubleshooting": ("doctor", "config", "debug"),
}
"""All commands of `reknit`, by help section.

Each command has a module of the same name in `commands`.
"""

MODE_SECTIONS = {RESTART: "Restart mode only", RING: "Ring mode only"}
"""The titles of the sections for the settings that only one mode uses."""

COMMON_OPTIONS: dict[str, tuple[str, ...]] = {
    "Launching": (
        "nproc_per_node",
        "nnodes",
        "rdzv_endpoint",
        "rdzv_id",
        "standalone",
        "module",
        "job",
    ),
    "Recovery": (
        "attach",
        "max_restarts",
        "test_resume",
        "stuck_after",
        "health_check",
        "grace",
        "ring",
    ),
    "Checkpoints": (
        "checkpoint_dir",
        "checkpoint_every_steps",
        "checkpoint_every_seconds",
        "keep",
        "resume",
    ),
}
"""The settings that `reknit run --help` shows, by section."""

OPTION_SECTIONS: dict[str, tuple[str, ...]] = {
    "Job": (),
    "Node": (),
    **dict.fromkeys(MODE_SECTIONS.values(), ()),
    "Checkpoints": (),
    "Failure detection": ("stuck_after", "gossip", "predict_failures"),
    "Scaling and preemption": ("last_call", "autoscale", "discover", "preempt_url", "preempt_file"),
    "Data cache": ("data_dir", "data_size"),
    "Control plane": (),
    "Security": ("secret_file", "encrypt_links", "trust_network"),
    "Other torchrun options": (),
}
"""The sections of `reknit run --help-all`, in order.

An unlisted setting goes into the section of its mode or its group.
"""

_SECTION_OF_GROUP = {
    "job": "Job",
    "node": "Node",
    "checkpoint": "Checkpoints",
    "control": "Control plane",
    "torchrun": "Other torchrun options",
}

_SHOW_ALL = "reknit.help_all"  # A key in the `meta` of the context.


class SectionedGroup(TyperGroup):
    """The top-level command, whose help lists the commands by section."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands in `--help`, grouped into sections.

        Long summaries are wrapped, not truncated.
        """
        width = max(map(len, self.list_commands(ctx)), default=0)
        rows = {}
        for name, command in self.commands.items():
            summary, _, _ = (command.help or "").partition("\n")
            rows[name] = (name.ljust(width), summary)
        _write_sections(formatter, COMMAND_SECTIONS, rows)


class SectionedCommand(TyperCommand):
    """A command with a flag for each setting, whose help lists the flags by section."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and the common options, or all options for `--help-all`."""
        rows = {}
        arguments = []
        for param in self.get_params(ctx):
            if row := param.get_help_record(ctx):
                rows[str(param.name)] = row
            if param.param_type_name == "argument":
                arguments.append(str(param.name))

        show_all = _SHOW_ALL in ctx.meta
        layout = OPTION_SECTIONS if show_all else COMMON_OPTIONS
        sections = {"Arguments": arguments}
        sections |= {title: list(names) for title, names in layout.items()}
        listed = {name for names in sections.values() for name in names}
        for name in rows:
            if name not in listed and (show_all or name not in NAMES):
                sections.setdefault(_default_section(name), []).append(name)
        _write_sections(formatter, sections, rows)


def show_all_options(ctx: typer.Context, requested: bool) -> None:
    """Handle the option `--help-all` of a `SectionedCommand`."""
    if requested:
        ctx.meta[_SHOW_ALL] = True
        output.data(ctx.get_help())
        raise typer.Exit


def _default_section(name: str) -> str:
    if name not in NAMES:
        return "Other options"
    modes = modes_of(name)
    if modes in MODE_SECTIONS:
        return MODE_SECTIONS[modes]
    return _SECTION_OF_GROUP[group_of(name)]


def _write_sections(
    formatter: Any, sections: Mapping[str, Sequence[str]], rows: Mapping[str, tuple[str, str]]
) -> None:
    for title, names in sections.items():
        section_rows = [rows[name] for name in names if name in rows]
        if section_rows:
            with formatter.section(title):
                formatter.write_dl(section_rows, col_max=26)
