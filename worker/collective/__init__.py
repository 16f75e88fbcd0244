"""The all-reduce of one ring mode step.

Gradients are added in slot order, so the result is bitwise identical for any number of workers. ``all_reduce`` does
this over the ring's links, and ``group_transport`` over NCCL. The last message of a step carries the workers' agreement
on the next step (``step_agreement``) and the digests that are compared before the step commits.
"""
