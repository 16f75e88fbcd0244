"""Objects that a script gives to `broadcast_object_list`, `all_gather_object` and their kin, as bytes.

torch pickles them, so who can send such bytes can run anything in all other workers. In a secured cluster they are
data instead, of the kinds that tracked state may hold, or a `Namespace` of those.
"""

from __future__ import annotations

import io
from argparse import Namespace
from typing import Any, BinaryIO

from torch.distributed import distributed_c10d

from reknit.core.errors import StateError
from reknit.worker.state.value_bytes import from_bytes, to_bytes
from reknit.worker.torchrun_script.ranks import Answer, Rank

_TORCH = vars(distributed_c10d)


def dumps(objects: list[Any]) -> bytes:
    """Return objects as bytes, in the way that torch's own calls do."""
    file = io.BytesIO()
    _TORCH["_pickler"](file).dump(objects)
    return file.getvalue()


def loads(data: bytes) -> Any:
    """Undo `dumps`."""
    return _TORCH["_unpickler"](io.BytesIO(data)).load()


def forbid_pickle() -> None:
    """From now on, in this process."""
    assert "_unpickler" in _TORCH, "this torch unpickles in another place"
    _TORCH.update(_pickler=_AsData, _unpickler=_AsData)


def _plain(value: Any) -> Any:
    """With numbers in place of the ranks that the script was given."""
    kind = type(value)
    if kind is dict:
        return {_plain(key): _plain(item) for key, item in value.items()}
    if kind in (list, tuple, set):
        return kind(map(_plain, value))
    return int(value) if kind is Rank else bool(value) if kind is Answer else value


class _AsData:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def dump(self, value: Any) -> None:
        items = value if type(value) is list else [value]
        spaces = [i for i, item in enumerate(items) if type(item) is Namespace]
        plain = [_plain(vars(item) if type(item) is Namespace else item) for item in items]
        try:
            self._file.write(to_bytes((plain, spaces, items is value), "an object for other processes"))
        except StateError as error:
            hint = "a secured cluster unpickles nothing: send tensors, numbers, text and containers, say vars(it)"
            raise StateError(str(error), hint=hint) from None

    def load(self) -> Any:
        items, spaces, is_list = from_bytes(self._file.read())
        for i in spaces:
            items[i] = Namespace(**items[i])
        return items if is_list else items[0]
