"""A minimal Trainer that waits for the file `go`, trains for four steps, and then fails once."""
import os, time
from pathlib import Path
import reknit
from reknit.worker.integrations.trainer_handle import TrainerHandle

state = reknit.State(finished=False)
loops = TrainerHandle(state, "attach").start()
loops.restore_counters(["finished"])
loops.start()
print("training has started")
while not Path("go").exists():
    time.sleep(0.02)
if not state.finished:
    loops.start_epoch()
    for batch in loops.open_batches(range(4)):
        loops.step_completed()
    state.finished = True
    loops.finish()
loops.close()
assert os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"
