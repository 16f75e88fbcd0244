"""The Trainer of transformers with DDP."""

from faults import finish
from tiny_gpt import ARGUMENTS, Faults, Tokens, create_model
from transformers import Trainer, TrainingArguments, set_seed

import reknit.transformers  # reknit

set_seed(0)
trainer = Trainer(
    create_model(), TrainingArguments(**ARGUMENTS), train_dataset=Tokens(), callbacks=[Faults()]
)
reknit.transformers.attach(trainer)  # reknit
trainer.train()
finish(trainer.model.state_dict().values())
