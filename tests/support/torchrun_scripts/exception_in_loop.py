"""Rank 1 raises an exception in a step or in its iterable (FAULT), and an item's state_dict() is collective."""
import os, signal
import torch.distributed as dist
import reknit

class Gathering:
    def state_dict(self):
        print("reading the state", flush=True)
        dist.all_gather_object([None, None], 0)
        return {}

    def load_state_dict(self, saved):
        pass

def reach(point):
    if point == os.environ["FAULT"]:
        if dist.get_rank() == 0:
            signal.pause()
        raise ValueError("injected failure")

dist.init_process_group("gloo")
state = reknit.State(item=Gathering())
for epoch in state.loop(range(2)):
    for batch in state.loop(map(reach, ["iterable"])):
        reach("step")
