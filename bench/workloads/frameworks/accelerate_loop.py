"""A training loop with Accelerate and gradient accumulation."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from faults import finish, step_done
from tiny_gpt import ARGUMENTS, Tokens, create_model
from torch.utils.data import DataLoader

import reknit  # reknit

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
set_seed(0)
model = create_model()
loader = DataLoader(Tokens(), 2, shuffle=True, num_workers=ARGUMENTS["dataloader_num_workers"])
model, optimizer, loader = accelerator.prepare(
    model, torch.optim.AdamW(model.parameters(), 1e-3), loader
)
epochs, batches = range(ARGUMENTS["num_train_epochs"]), loader
state = reknit.State(model=model, optimizer=optimizer, accelerator=accelerator)  # reknit
epochs, batches = state.loop(epochs), state.loop(loader)  # reknit
for _ in epochs:
    for batch in batches:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step_done(int(next(iter(optimizer.state.values()))["step"]))
finish(model.state_dict().values())
accelerator.end_training()
