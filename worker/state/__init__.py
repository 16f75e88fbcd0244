"""What both modes use to capture, check, save and restore the items of a ``reknit.State``.

A change here can affect both modes. This package imports neither of them, and runs no training
loop. docs/design/state.md gives the reasons for its design.

* The *items* are the objects that the script has passed to ``State``.
* A *snapshot* is a copy of the state in shared memory, of which each rank writes one *part*.
  A *checkpoint* is a snapshot that is also written to storage. A ring saves like a single rank.
* All ranks must call the functions that are marked *collective*, in the same order.
"""
