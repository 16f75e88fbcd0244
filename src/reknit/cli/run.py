"""`reknit run`, whose flags are generated from `reknit.config.settings`."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer import Argument, Option
from typer.core import TyperCommand

from reknit._utils import output
from reknit.config import torchrun_flags
from reknit.config.settings import SETTINGS, Settings
from reknit.events.options import RESTART, RING, Setting

from .app import (
    command,
    write_sections,
)

# The titles of the sections for the settings that only one mode uses.
MODE_SECTIONS = {RESTART: "Restart mode only", RING: "Ring mode only"}
# The settings that `--help` shows.
COMMON_OPTIONS: dict[str, tuple[str, ...]] = {
    "Launching": (
        "nproc_per_node",
        "nnodes",
        "rdzv_endpoint",
        "rdzv_id",
        "standalone",
        "slurm",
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
# The sections of `--help-all`. An unlisted setting goes into that of its mode or its declaration.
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
_TITLES = {
    "job": "Job",
    "node": "Node",
    "checkpoint": "Checkpoints",
    "control": "Control plane",
    "torchrun": "Other torchrun options",
}
_SHOW_ALL = "reknit.help_all"  # A key in the `meta` of the context.


class _SectionedCommand(TyperCommand):
    def format_options(self, ctx: Any, formatter: Any) -> None:
        rows = {
            str(param.name): row
            for param in self.get_params(ctx)
            if (row := param.get_help_record(ctx))
        }
        show_all = _SHOW_ALL in ctx.meta
        sections = {
            "Arguments": ("script", "args"),
            **(OPTION_SECTIONS if show_all else COMMON_OPTIONS),
            "Other options": (),
        }
        listed = {name for names in sections.values() for name in names}
        for name in rows:
            if name in listed:
                continue
            if name not in SETTINGS:
                sections["Other options"] += (name,)
            elif show_all:
                setting = SETTINGS[name]
                title = MODE_SECTIONS.get(setting.modes) or _TITLES[setting.section]
                sections[title] += (name,)
        write_sections(formatter, sections, rows)


def _show_all_options(ctx: typer.Context, requested: bool) -> None:
    if requested:
        ctx.meta[_SHOW_ALL] = True
        output.data(ctx.get_help())
        raise typer.Exit


def _flag(name: str, setting: Setting) -> Any:
    """Return the annotation that declares a setting's flag to typer."""
    default, text = setting.default, setting.doc
    dashed = name.replace("_", "-")
    if isinstance(default, bool):
        flags = (setting.flags or f"--{dashed}/--no-{dashed}").split()
        return Annotated[bool | None, Option(*flags, help=text)]
    if default:
        text += (
            f" [default: {default:g}]" if isinstance(default, float) else f" [default: {default}]"
        )
    flags = (setting.flags or f"--{dashed}").split()
    kind: Any = list[str] if name in ("labels", "merge") else str
    return Annotated[kind | None, Option(*flags, help=text, metavar=setting.metavar)]


@command(
    {name: _flag(name, setting) for name, setting in SETTINGS.items() if setting.flags is not None},
    cls=_SectionedCommand,
    context_settings={
        "allow_interspersed_args": False,
        "token_normalize_func": torchrun_flags.full_name,
    },
    options_metavar="[OPTIONS]",
    epilog=(
        "Restart mode, the default, accepts all flags and PET_* variables of torchrun. Every "
        "setting is also read from REKNIT_<NAME> and reknit.toml: see `reknit config show`."
    ),
)
def run(
    settings: Settings,
    *,
    script: Annotated[
        str, Argument(metavar="SCRIPT", help="Training script, or a module name with -m.")
    ],
    args: Annotated[
        list[str] | None,
        Argument(metavar="ARGS", help="Arguments that are passed to the script unchanged."),
    ] = None,
    _help_all: Annotated[
        bool,
        Option(
            "--help-all",
            callback=_show_all_options,
            is_eager=True,
            help="Show all options and exit.",
        ),
    ] = False,
) -> int:
    """Run a training script, like torchrun.

    Starts a job, or joins the running job of the same name as another node. A broker and the
    services are started for the job, unless `reknit up` or --nats provides them.

    Ctrl-C stops the job gracefully, or drains this node if other nodes continue. A second Ctrl-C
    kills all processes that this command started.
    """
    from reknit.launcher.command import run_node

    return run_node(settings, script, tuple(args or ()))
