import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_lock_file_has_hashes_and_matches_constraints() -> None:
    locked = dict(
        re.findall(
            r"(?m)^(\S+)==(\S+) \\\n +--hash=sha256:", (ROOT / "requirements.lock").read_text()
        )
    )
    pinned = re.findall(
        r"^(\S+)==(\S+)", (ROOT / "constraints.txt").read_text().lower().replace("_", "-")
    )
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert {re.match(r"[\w-]+", one)[0] for one in needed} <= locked.keys(), "make lock"
    assert [name for name, version in pinned if locked.get(name, version) != version] == [], (
        "make lock"
    )
