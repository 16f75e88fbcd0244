"""Tests for the gradient buffers that the workers of one host share."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from reknit.worker.ring.transports.shared import SharedBuffers, map_peer

MIB = 1 << 20


def used_bytes(buffers: SharedBuffers) -> int:
    return os.fstat(buffers.address.descriptor).st_blocks * 512


@pytest.mark.slow
def test_another_process_reads_a_buffer_but_cannot_write_it() -> None:
    buffers = SharedBuffers()
    first, second = buffers.allocate(10), buffers.allocate(10)
    first[:], second[:] = 1, 7
    code = (
        "from reknit.worker.ring.transports.shared import Address, map_peer\n"
        f"memory = map_peer({buffers.address!r})\n"
        f"print(memory[{buffers.offset_of(second)}], memory.flags.writeable)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == [
        "7",
        "False",
    ]


def test_address_from_another_pid_namespace_is_unreachable() -> None:
    own, other = SharedBuffers(), SharedBuffers()
    for address in (
        other.address._replace(descriptor=own.address.descriptor),
        own.address._replace(pid=1 << 30),
    ):
        with pytest.raises(FileNotFoundError):
            map_peer(address)


def test_memory_is_freed_with_the_last_view_and_its_place_is_reused() -> None:
    buffers = SharedBuffers()
    first, second = buffers.allocate(4 * MIB), buffers.allocate(4 * MIB)
    first[:], second[:] = 1, 2
    view = first[5:9]
    del first
    assert (view.tolist(), used_bytes(buffers)) == ([1] * 4, 8 * MIB)
    del view
    assert used_bytes(buffers) == 4 * MIB
    larger, smaller = buffers.allocate(5 * MIB), buffers.allocate(MIB)
    assert (buffers.offset_of(larger), buffers.offset_of(smaller)) == (8 * MIB, 0)
    assert (second == 2).all()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_free_the_buffers_of_its_parent() -> None:
    buffers = SharedBuffers()
    buffer = buffers.allocate(MIB)
    buffer[:] = 3
    if not (child := os.fork()):
        del buffer
        os._exit(0)
    os.waitpid(child, 0)
    assert (buffer == 3).all()


def test_buffer_that_exceeds_the_memory_of_the_host_is_refused() -> None:
    with pytest.raises(MemoryError, match="gradient buffer"):
        SharedBuffers().allocate(1 << 50)
