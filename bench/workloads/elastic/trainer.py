"""The Trainer of transformers, with arguments that do not depend on the world size."""

from regression import Regressor, Samples, progress, save_weights
from settings import EPOCHS, GLOBAL_BATCH, MICRO_BATCH
from transformers import Trainer, TrainerCallback, TrainingArguments

import reknit.transformers  # reknit


class StopWhenFinished(TrainerCallback):
    def on_step_end(self, _args, _state, control, **_):
        control.should_training_stop |= progress.is_finished


arguments = TrainingArguments(
    output_dir="output",
    use_cpu=True,
    ddp_backend="gloo",
    per_device_train_batch_size=MICRO_BATCH,
    gradient_accumulation_steps=GLOBAL_BATCH // MICRO_BATCH,
    num_train_epochs=EPOCHS,
    learning_rate=1e-3,
    dataloader_pin_memory=False,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
trainer = Trainer(Regressor(), arguments, train_dataset=Samples(), callbacks=[StopWhenFinished()])
reknit.transformers.attach(trainer)  # reknit
trainer.train()
save_weights(trainer.model.parameters())
