"""A setting of the other mode is an error as a flag, and is dropped with a warning if it comes from
a shared source.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from reknit._utils.errors import UsageError
from reknit.config.resolve import resolve, restrict_to_mode

ONE_MODE = pytest.mark.parametrize(
    ("ring", "name", "value", "shown"),
    [
        (True, "spares", "2", "--spares"),
        # This is the default, but restart mode does not verify.
        (True, "verify_weights", True, "--verify-weights"),
        (True, "shared_memory", False, "--no-shared-memory"),
        (True, "labels", "speed=0.5", "--label speed=0.5"),
        (False, "tee", "3", "--tee"),
        (False, "hang_alert_after", "5", "--hang-alert-after"),
        (False, "health_check", "true", "--health-check"),
        (False, "signals_to_handle", "SIGHUP", "--signals-to-handle SIGHUP"),
    ],
)


@ONE_MODE
def test_flag_is_accepted_only_in_its_mode(
    tmp_path: Path, ring: bool, name: str, value: Any, shown: str
) -> None:
    settings = resolve({"ring": ring, name: value}, {}, tmp_path)
    assert restrict_to_mode(settings) == (settings, [])
    with pytest.raises(UsageError, match=f"^{shown} can be used only in {settings.mode} mode"):
        restrict_to_mode(resolve({"ring": not ring, name: value}, {}, tmp_path))


@ONE_MODE
def test_variable_of_the_other_mode_is_dropped(
    tmp_path: Path, ring: bool, name: str, value: Any, shown: str
) -> None:
    variable = f"REKNIT_{name.upper()}"
    settings, (warning,) = restrict_to_mode(
        resolve({"ring": not ring}, {variable: str(value)}, tmp_path)
    )
    assert settings == resolve({"ring": not ring}, {}, tmp_path)
    assert variable in warning


def test_jobs_of_both_modes_can_share_a_file(tmp_path: Path) -> None:
    (tmp_path / "reknit.toml").write_text(
        'spares = 2\nfailure_grace = 1\nlabels = "rack=r7,speed=2"\nthreads = 3'
    )

    restart, warnings = restrict_to_mode(resolve({}, {}, tmp_path))
    assert (restart.options.spares, restart.options.failure_grace, restart.node.labels) == (
        0,
        1,
        "rack=r7",
    )
    assert len(warnings) == 2

    ring, (warning,) = restrict_to_mode(resolve({"ring": True}, {}, tmp_path))
    assert (ring.options.spares, ring.options.failure_grace, ring.node.labels) == (
        2,
        5,
        "rack=r7,speed=2",
    )
    assert "reknit.toml" in warning


def test_error_lists_all_flags_and_names_the_source_of_the_mode(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--log-dir, --tee") as raised:
        restrict_to_mode(resolve({"tee": "3", "log_dir": "logs"}, {"REKNIT_RING": "1"}, tmp_path))
    assert "REKNIT_RING" in raised.value.hint
