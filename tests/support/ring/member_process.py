"""Runs a fake member in its own process, committing one step for each line on stdin.

Usage: `python -m support.ring.member_process <name> <floats>`. Prints the member's address, and
then its step after each line.
"""

from __future__ import annotations

import sys

from support.ring.feeds import FakeMember, ReferenceRun


def main() -> None:
    name, floats = sys.argv[1:]
    member = FakeMember(name, ReferenceRun(int(floats)))
    print(member.listener.address, flush=True)
    for step, _ in enumerate(sys.stdin):
        member.complete(step)
        member.wait_for(step + 1)
        print(step + 1, flush=True)
    member.close()


if __name__ == "__main__":
    main()
