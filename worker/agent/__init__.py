"""The agent: one process per node that starts, monitors and stops the node's workers.

Read `app.py` first. It performs what the `Supervisor` in `decision/` decides. The process tree is::

    agent
      guard                    kills everything below it when the agent exits
        base forkserver        has imported torch only in ring mode
          workers, standbys
          shared forkservers   restart mode: import torch for the processes that may inherit it

* A *worker* is a name, `<node>-<index>`, that one process after another has.
* In restart mode, a worker's process is idle until it becomes a *rank* of an *attempt*, which is
  one start of the script on all nodes. A rank is *attached* once it uses `reknit.State`.
* A *standby* has imported the script's packages, and becomes a worker's next process.
* An *orphan* is a descendant of a worker's process that has outlived it.
* A *saver* is a process that writes an in-memory snapshot as a checkpoint, without the script.
"""
