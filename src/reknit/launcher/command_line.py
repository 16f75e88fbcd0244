"""Derives the `reknit run` commands that the launcher suggests from the command that started it."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping, Sequence

from reknit.config.settings import masked

from .run_spec import LaunchSpec

_REPLACED_FLAGS = frozenset({"--job", "-j", "--resume", "--rollback-to", "--skip-steps"})
"""The flags that have selected the starting point of the current run, which a later run must not
select again.
"""


def repeat_command(launch: LaunchSpec, flags: Mapping[str, str]) -> str:
    """Return a shell command that resumes this launcher's job with additional flags."""
    script = (launch.script, *launch.spec.args)
    options = sys.argv[2 : -len(script)]  # The words between `reknit run` and the script.
    return format_command(options, {"--job": launch.job, **flags}, script)


def format_command(options: Sequence[str], flags: Mapping[str, str], script: Sequence[str]) -> str:
    """Return a `reknit run` command with new `flags` and the `options` that still apply.

    Options that `flags` or `_REPLACED_FLAGS` name are dropped with their values, in both the
    `--flag value` and `--flag=value` forms. Credentials in `--nats` are masked for printing.
    """
    words = ["reknit", "run"]
    for flag, value in flags.items():
        words += [flag, value]

    remaining = iter(options)
    for option in remaining:
        flag, separator, value = option.partition("=")
        if flag.replace("_", "-") not in {*_REPLACED_FLAGS, *flags, "--nats"}:
            words.append(option)
            continue
        if not separator:
            value = next(remaining, "")
        if flag == "--nats":
            words += [flag, masked("nats", value)]
    return shlex.join([*words, *script])
