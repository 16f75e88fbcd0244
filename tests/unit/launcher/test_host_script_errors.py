"""Tests how a failure of the host discovery script is reported."""

from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import UsageError
from reknit.launcher.host_list_watcher import _run_script


async def test_signal_without_a_name_is_reported_by_number(tmp_path: Path) -> None:
    script = tmp_path / "hosts.sh"
    script.write_text("#!/bin/sh\nkill -40 $$\n")
    script.chmod(0o700)
    with pytest.raises(UsageError, match="killed by signal 40"):
        await _run_script(str(script), TIMEOUT)
