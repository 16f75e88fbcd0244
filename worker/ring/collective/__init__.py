"""The deterministic gradient all-reduce of ring mode.

Gradients are summed in micro-batch order, so the result is bitwise identical for any number of
workers. ``all_reduce`` uses the connections between ring neighbors, and ``group_transport`` uses
NCCL. Each all-reduce ends with a control message (``step_agreement``), which contains the workers'
decisions for the next step and the digests that are compared before the step is committed.
"""
