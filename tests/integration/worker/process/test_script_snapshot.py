"""Tests that a worker started later runs the script and its modules as they were at the start of
the run.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from reknit.worker.process import script_snapshot

RUN = """
import runpy, sys
from pathlib import Path
from reknit.worker.process import script_snapshot
script, kept, first = sys.argv[1:]
sys.path.insert(0, str(Path(script).parent))
changed = () if first == "first" else script_snapshot.activate(Path(kept))
runpy.run_path(script, run_name="__main__")
print(sorted(Path(name).name for name in changed))
"""
SCRIPT = """
import sys, helper, pack.part
from pathlib import Path
from reknit.worker.process import script_snapshot
assert __name__ == "__main__" and __file__ == sys.argv[1]
texts = script_snapshot.read_loaded_sources()
if sys.argv[3] == "first":
    script_snapshot.save(Path(sys.argv[2]), texts)
    print(*script_snapshot.digests(texts))
print("rate", 1, helper.factor, pack.part.value)
print(script_snapshot.digests(texts))
"""


@pytest.mark.parametrize("after", ["other", "broken", "gone"])
def test_later_edits_are_not_executed(tmp_path: Path, after: str) -> None:
    script, helper, part = (
        tmp_path / "train.py",
        tmp_path / "helper.py",
        tmp_path / "pack" / "part.py",
    )
    part.parent.mkdir()
    files = {
        script: SCRIPT,
        helper: "factor = 1",
        part: "value = 1",
        part.with_name("__init__.py"): "",
    }
    for file, text in files.items():
        file.write_text(text)

    def run(which: str) -> list[str]:
        command = [sys.executable, "-c", RUN, str(script), str(tmp_path / "kept"), which]
        out = subprocess.run(command, capture_output=True, text=True, check=False)
        assert out.returncode == 0, out.stderr
        return out.stdout.splitlines()

    names, *first = run("first")
    assert names.split() == ["train.py", "helper.py", "pack/__init__.py", "pack/part.py"]
    assert run("later") == first, "nothing has changed"
    for file in (script, helper, part):
        match after:
            case "other":
                file.write_text(files[file].replace("1", "2"))
                if file is not script:  # Also create bytecode for the edited source.
                    subprocess.run(
                        [sys.executable, "-m", "compileall", "-q", str(file)], check=True
                    )
            case "broken":
                file.write_text("def (")
            case "gone" if file is not script:
                file.unlink()
    then = run("later")
    assert then[0] == first[0] == "rate 1 1 1"
    assert then[1] == first[1], (
        "the worker must register with the digests of the source that it runs"
    )
    assert then[2] == str(["helper.py", "part.py"] + ["train.py"] * (after != "gone"))


def test_digests_ignore_line_endings() -> None:
    assert script_snapshot.digests({"/a/x.py": b"a = 1\r\nb\r\n"}) == script_snapshot.digests(
        {"/b/x.py": b"a = 1\nb\n"}
    )
    assert script_snapshot.digests({"/a/x.py": b"a = 1"}) != script_snapshot.digests(
        {"/a/x.py": b"a = 2"}
    )


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (b"for x in y:\n    a()\n    b()\n", b"for x in y:\n    a()\nb()\n"),
        (b"a = ' '", b"a = '  '"),
    ],
)
def test_digests_differ_when_white_space_changes_the_meaning(first: bytes, second: bytes) -> None:
    assert script_snapshot.digests({"/a/x.py": first}) != script_snapshot.digests(
        {"/a/x.py": second}
    )


def test_is_user_file_imports_nothing() -> None:
    """An import hook calls the function, so an import would reenter it."""
    program = """
import sys
from reknit.worker.process.script_snapshot import is_user_file
before = set(sys.modules)
assert is_user_file("/home/user/train.py")
assert set(sys.modules) == before, set(sys.modules) - before
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_edit_of_an_editable_installation_is_not_executed(tmp_path: Path) -> None:
    source = tmp_path / "source.py"
    source.write_text("value = 2")
    script_snapshot.save(tmp_path / "kept", {str(source): b"value = 1"})
    script = """
import importlib.util, pathlib, sys
from reknit.worker.process import script_snapshot
class Editable:
    def find_spec(self, name, path, target=None):
        if name == "editable":
            return importlib.util.spec_from_file_location(name, sys.argv[1])
sys.meta_path.append(Editable())
script_snapshot.activate(pathlib.Path(sys.argv[2]))
import editable
assert editable.value == 1
"""
    subprocess.run([sys.executable, "-c", script, source, tmp_path / "kept"], check=True)


def test_save_ignores_an_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    script_snapshot.save(tmp_path / "file" / "kept", {})


def test_debian_packages_are_not_user_files() -> None:
    assert not script_snapshot.is_user_file("/usr/lib/python3/dist-packages/yaml/__init__.py")
