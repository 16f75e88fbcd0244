"""Copies the files that a run writes to a Trainer's ``output_dir`` to the job's directory.

`local_files` finds those files, `mirror` makes the stored copy equal to them, and `copier` does
that in the background. `reknit.checkpoint.outputs` describes the copy. No module knows a framework.
"""
