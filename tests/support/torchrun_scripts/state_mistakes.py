"""A script with the mistake that MISTAKE names. With KILL_AT, it kills itself once, in that step."""
import os, signal
import torch
import reknit

class Forgetful:
    def __init__(self):
        self.seen = torch.zeros(())

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        if MISTAKE not in ("forgets", "forgets on purpose"):
            self.seen = state["seen"]

MISTAKE = os.environ.get("MISTAKE")
torch.manual_seed(0)
model, counter = torch.nn.Linear(4, 1), Forgetful()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 0.5**epoch)
rate = 0.1
skipped = ["counter"] if MISTAKE == "forgets on purpose" else []
state = reknit.State(model=model, optimizer=optimizer, counter=counter, snapshot_every=15, skip_restore_check=skipped, scheduler=scheduler)
for count, step in enumerate(state.loop(range(1, 61))):
    noise = int.from_bytes(os.urandom(2)) / 2**16 if MISTAKE == "noise" else 0.0
    noise += count / 100 if MISTAKE == "counter" else 0.0
    optimizer.zero_grad()
    (model(torch.randn(4)) - 1 - noise).square().backward()
    optimizer.step()
    counter.seen += 1
    if step % 10 == 0:
        scheduler.step()
        if MISTAKE == "rate":
            optimizer.param_groups[0]["lr"] = rate = rate / 2
    if step == int(os.environ.get("KILL_AT", 0)) and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
print("RESULT", model.weight.tolist())
