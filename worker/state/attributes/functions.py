"""Names the functions and classes that a training assigns to attributes, and finds them again."""

from __future__ import annotations

import functools
import sys
import types
from typing import Any

from reknit.worker.state.items.held_modules import is_from_script

Name = tuple[str, str]

# A saved state must not select a function such as `os.system`, which the script would then call.
_LIBRARY_MODULES = ("torch.nn.", "torch._C._nn.", "transformers.activations.")


def look_up(name: Name) -> Any:
    """Return a member of a module, or None. It never imports, so loading a state runs no code."""
    scope: Any = sys.modules.get(name[0])
    for part in name[1].split("."):
        scope = getattr(scope, "__dict__", {}).get(part)
        if type(scope) is staticmethod:
            scope = scope.__func__
    return scope


def name_function(value: Any) -> Name | None:
    """Return the name of a function or a class of the script or of ``torch.nn``, if it has one."""
    if not issubclass(type(value), types.FunctionType | types.BuiltinFunctionType | type):
        return None
    module = str(value.__module__)
    is_operator = type(value) is types.BuiltinFunctionType and module == "torch"
    if not (is_operator or f"{module}.".startswith(_LIBRARY_MODULES) or is_from_script(module)):
        return None
    name = module, value.__name__ if is_operator else value.__qualname__
    return name if look_up(name) is value else None


def find_function(name: Name) -> Any:
    """Reverse `name_function`, or return None."""
    value = look_up(name)
    return value if name_function(value) == name else None


def is_script_function(value: Any) -> bool:
    """Return whether a value is a function of the script, or a partial application of one."""
    function = value.func if type(value) is functools.partial else value
    return type(function) is types.FunctionType and is_from_script(function.__module__)
