"""A TCP socket whose bytes travel as records of AEGIS-128L: the length twice, the ciphertext, a tag of 32 bytes.

Each direction of each connection has a key of its own (`mutual_tls`), and a record's nonce is its number, which is not
sent: one that is changed, left out, repeated, sent back or taken from another connection does not open. Why not TLS's
own records: they hold 16 KiB, and `ssl` returns to Python for each.
Why not AES-GCM: it takes three times the processor time (`bench/ciphers.py`).
"""

from __future__ import annotations

import errno
import importlib
import socket
import struct
from collections.abc import Iterable
from typing import Any

RECORD = 1 << 20
"""Most bytes of plaintext in a record: the largest piece of the ring fits."""
KEY = 16  # bytes
_LENGTH = struct.Struct("<II")  # twice: with one wrong bit in it the receiver would wait for ever
_TAG = 32
_NOTHING = memoryview(b"")


class _Direction:
    """Keys, nonces and room for the records of one direction."""

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY:
            raise ValueError(f"a key of {len(key)} bytes")
        # libsodium itself, for PyNaCl's functions copy each message three times; late, for only who has keys needs it
        sodium = importlib.import_module("nacl._sodium")
        self._lib, self._at, self._null = sodium.lib, sodium.ffi.from_buffer, sodium.ffi.NULL
        self._lib.sodium_init()
        self._key, self._count = key, 0
        self._room = _NOTHING

    def encrypt(self, plain: memoryview, record: memoryview) -> None:
        assert len(record) == len(plain) + _TAG
        out, null = self._at(record, require_writable=True), self._null
        self._lib.crypto_aead_aegis128l_encrypt(
            out, null, self._at(plain), len(plain), null, 0, null, self._nonce(), self._key
        )

    def decrypt(self, record: memoryview, plain: memoryview) -> bool:
        assert len(record) == len(plain) + _TAG
        out, null = self._at(plain, require_writable=True), self._null
        return not self._lib.crypto_aead_aegis128l_decrypt(
            out, null, null, self._at(record), len(record), null, 0, self._nonce(), self._key
        )

    def _nonce(self) -> bytes:
        self._count += 1
        return self._count.to_bytes(16, "little")

    def room(self, size: int) -> memoryview:
        if len(self._room) < size:
            self._room = memoryview(bytearray(size))
        return self._room[:size]


class EncryptedSocket(socket.socket):
    """Takes a connection over from `plain`. One thread may send while another one receives.

    As with TLS, a send that would block must be repeated with the same bytes. A record that does not open is an
    `OSError`, from then on; what the buffer holds that it was received into is undefined.
    """

    def __init__(self, plain: socket.socket, send_key: bytes, receive_key: bytes) -> None:
        timeout = plain.gettimeout()
        super().__init__(plain.family, plain.type, plain.proto, plain.detach())
        self.settimeout(timeout)
        self._out, self._in = _Direction(send_key), _Direction(receive_key)
        self._unsent, self._taken = _NOTHING, 0  # ciphertext, and the bytes of plaintext that it stands for
        self._head = memoryview(bytearray(_LENGTH.size))
        self._got = 0  # bytes of the record that is coming in
        self._forged = False
        self.unread = _NOTHING  # plaintext that has come, of which `poll` knows nothing

    def sendmsg(self, buffers: Iterable[Any], _ancillary: Any = (), flags: int = 0, _address: Any = None, /) -> int:
        """Send a record for each buffer, up to `RECORD` bytes in all; returns how many."""
        if not self._unsent:
            parts = [memoryview(buffer).cast("B") for buffer in buffers]
            room = self._out.room(min(RECORD, sum(map(len, parts))) + len(parts) * (_LENGTH.size + _TAG))
            end = self._taken = 0
            for whole in parts:
                if part := whole[: RECORD - self._taken]:
                    _LENGTH.pack_into(room, end, len(part), len(part))
                    begin, end = end + _LENGTH.size, end + _LENGTH.size + len(part) + _TAG
                    self._out.encrypt(part, room[begin:end])
                    self._taken += len(part)
            self._unsent = room[:end]
        while self._unsent:
            self._unsent = self._unsent[super().send(self._unsent, flags) :]
        return self._taken

    def send(self, data: Any, flags: int = 0, /) -> int:
        """See `sendmsg`."""
        return self.sendmsg([data], (), flags)

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        """Send all bytes."""
        view = memoryview(data).cast("B")
        while view:
            view = view[self.send(view, flags) :]

    def sendfile(self, file: Any, offset: int = 0, count: int | None = None) -> int:
        """Send a file from `offset` to its end; the kernel's own way would send it in the clear."""
        assert count is None
        file.seek(offset)
        while data := file.read(RECORD):
            self.sendall(data)
        return int(file.tell()) - offset

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """Receive bytes of one record; returns how many, 0 at the end of the connection."""
        view = memoryview(buffer).cast("B")[: nbytes or None]
        if not self.unread:
            record = self._record(flags)
            if not record:
                return 0
            size = len(record) - _TAG
            if size <= len(view):
                return len(self._open(record, view[:size]))
            self.unread = self._open(record, memoryview(bytearray(size)))
        count = min(len(view), len(self.unread))
        view[:count], self.unread = self.unread[:count], self.unread[count:]
        return count

    def recv(self, count: int, flags: int = 0, /) -> bytes:
        """See `recv_into`."""
        data = bytearray(count)
        return bytes(data[: self.recv_into(data, count, flags)])

    def _record(self, flags: int) -> memoryview:
        if self._forged:
            raise self._refuse()
        if not self._fill(self._head, 0, flags):
            return _NOTHING
        size, again = _LENGTH.unpack(self._head)
        if not 0 < size == again <= RECORD:
            raise self._refuse()
        record = self._in.room(size + _TAG)
        if not self._fill(record, _LENGTH.size, flags):
            return _NOTHING
        self._got = 0
        return record

    def _fill(self, view: memoryview, offset: int, flags: int) -> bool:
        while self._got < offset + len(view):
            count = super().recv_into(view[self._got - offset :], 0, flags)
            if not count:
                return False
            self._got += count
        return True

    def _open(self, record: memoryview, into: memoryview) -> memoryview:
        if not self._in.decrypt(record, into):
            raise self._refuse()
        return into

    def _refuse(self) -> OSError:
        self._forged = True
        return OSError(errno.EBADMSG, "a record was changed, repeated or forged on its way")
