"""A DNS server for the simulated hosts, which can delay its replies to some of them."""

from __future__ import annotations

import asyncio
import ipaddress
import struct
from collections import Counter
from pathlib import Path

from benchlib.soak.commands import run
from harness.hosts import LOCAL_ADDRESS

# These values are from RFC 1035.
_HEADER_SIZE = 12
_TYPE_A = 1
_TYPE_PTR = 12
_CLASS_IN = 1
_REPLY_FLAGS = 0x8580
_NAME_ERROR = 3
_NAME_OF_QUESTION = 0xC000 | _HEADER_SIZE


class NameServer(asyncio.DatagramProtocol):
    """Resolves the registered names and addresses.

    Attributes:
        delays: The seconds by which replies are delayed, by the address of the client.
        delayed: The number of delayed replies, by the address of the client.
    """

    def __init__(self) -> None:
        self.delays: dict[str, float] = {}
        self.delayed: Counter[str] = Counter()
        self._records: dict[bytes, dict[int, bytes]] = {}

    async def start(self, directory: Path) -> None:
        """Listen on the bridge, and become the resolver of this private mount namespace."""
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(
            lambda: self, local_addr=(LOCAL_ADDRESS, 53)
        )
        for name, text in {
            "resolv.conf": f"nameserver {LOCAL_ADDRESS}\n",
            "nsswitch.conf": "hosts: files dns\n",
        }.items():
            (directory / name).write_text(text)
            run("mount", "--bind", directory / name, f"/etc/{name}")

    def register(self, name: str, address: str) -> None:
        """Add the forward and reverse records of a host."""
        parsed = ipaddress.ip_address(address)
        self._records[_encode(name)] = {_TYPE_A: parsed.packed}
        self._records[_encode(parsed.reverse_pointer)] = {_TYPE_PTR: _encode(name)}

    def datagram_received(self, query: bytes, client: tuple[str, int]) -> None:
        address, _port = client
        delay = self.delays.get(address, 0.0)
        if delay:
            self.delayed[address] += 1
        asyncio.get_running_loop().call_later(
            delay, self._transport.sendto, self._reply(query), client
        )

    def _reply(self, query: bytes) -> bytes:
        name_end = query.index(0, _HEADER_SIZE) + 1
        name = query[_HEADER_SIZE:name_end]
        (record_type,) = struct.unpack_from("!H", query, name_end)
        answers = []
        if data := self._records.get(name, {}).get(record_type):
            answers.append(
                struct.pack("!HHHIH", _NAME_OF_QUESTION, record_type, _CLASS_IN, 0, len(data))
                + data
            )
        flags = _REPLY_FLAGS if name in self._records else _REPLY_FLAGS | _NAME_ERROR
        header = query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0)
        question = name + struct.pack("!HH", record_type, _CLASS_IN)
        return b"".join([header, question, *answers])


def _encode(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"
