"""Trains a character-level transformer with DiLoCo, which communicates once per round of steps.

    reknit run --ring --nproc-per-node 2 examples/diloco.py
    OMP_NUM_THREADS=1 python examples/diloco.py

In a round of DiLoCo (Douillard et al., 2023, arXiv:2311.08105), each replica starts from the shared
weights and takes many *inner* steps on its own data. An *outer* optimizer then uses the mean change
of the replicas as its gradient. Here, a round is one step of the ring, and each replica is a slot,
which any worker can compute. The weights therefore depend neither on the number of workers nor on
failures.

Unlike the paper, this example also averages the moments of the inner optimizer, because private
moments would be lost with their worker. See docs/how-to/slow-networks.md for the costs.
"""

from __future__ import annotations

import argparse
import copy
import hashlib
import json
import pydoc_data.topics

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import reknit

BLOCK = 32  # The context length, in characters.
ALPHABET = 128  # ASCII
PEAK_RATE = 5e-3


def load_text(samples: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random training windows (samples, BLOCK + 1) and the held-out windows.

    The text is the Python documentation that ships with `pydoc`. Every 20th window is held out.
    """
    # Some topics repeat paragraphs of others, which would leak held-out text into the training.
    paragraphs = dict.fromkeys("\n\n".join(pydoc_data.topics.topics.values()).split("\n\n"))
    codes = torch.tensor(list("\n\n".join(paragraphs).encode("ascii", "replace")))
    windows = codes.unfold(0, BLOCK + 1, BLOCK + 1)
    is_held_out = torch.arange(len(windows)) % 20 == 0
    train = windows[~is_held_out]
    order = torch.randint(len(train), (samples,), generator=torch.Generator().manual_seed(0))
    return train[order], windows[is_held_out]


class LanguageModel(nn.Module):
    """A decoder-only transformer with two layers that predicts the next character."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.token = nn.Embedding(ALPHABET, width)
        self.place = nn.Parameter(torch.randn(BLOCK, width))
        layer = nn.TransformerEncoderLayer(
            width, 4, 4 * width, dropout=0.0, batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, ALPHABET))

    def forward(self, windows: torch.Tensor) -> torch.Tensor:
        """Return the mean loss on windows (B, BLOCK + 1)."""
        mask = nn.Transformer.generate_square_subsequent_mask(BLOCK)
        hidden = self.blocks(self.token(windows[:, :-1]) + self.place, mask=mask, is_causal=True)
        return F.cross_entropy(self.head(hidden).flatten(0, 1), windows[:, 1:].flatten())


def learning_rate(step: int, steps: int) -> float:
    """Return the inner rate, which rises in the first tenth of the steps and then decays."""
    return PEAK_RATE * min(10 * (step + 1) / steps, (1 - step / steps) / 0.9, 1.0)


class Replica:
    """A worker's scratch copy of the model, on which it computes one slot after another.

    Attributes:
        moments: The inner optimizer's moments, as buffers. The ring resets buffers before each slot
            and merges them after the last one, so no slot depends on the worker that computes it.
    """

    def __init__(self, shared: LanguageModel, args: argparse.Namespace) -> None:
        self.shared = shared
        self.args = args
        self.model = copy.deepcopy(shared)
        self.inner = torch.optim.AdamW(self.model.parameters())
        self.moments = nn.Module()
        for number, parameter in enumerate(self.model.parameters()):
            for name in ("exp_avg", "exp_avg_sq"):
                moment = self.inner.state[parameter][name] = torch.zeros_like(parameter)
                self.moments.register_buffer(f"{name}_{number}", moment)

    def train_round(self, index: int, windows: torch.Tensor) -> torch.Tensor:
        """Take a round's inner steps, set the shared model's gradients, and return the loss."""
        first_step = index * self.args.inner_steps
        total_steps = self.args.rounds * self.args.inner_steps
        self.model.load_state_dict(self.shared.state_dict())
        for state in self.inner.state.values():
            state["step"] = torch.tensor(float(first_step))

        losses = []
        for step, batch in enumerate(windows.split(self.args.batch), first_step):
            self.inner.param_groups[0]["lr"] = learning_rate(step, total_steps)
            loss = self.model(batch)
            loss.backward()
            self.inner.step()
            self.inner.zero_grad()
            losses.append(loss.detach())

        for before, after in zip(self.shared.parameters(), self.model.parameters(), strict=True):
            before.grad = before.detach() - after.detach()
        return torch.stack(losses).mean()


def summarize(model: LanguageModel, held_out: torch.Tensor) -> dict[str, float | str]:
    """Return the held-out loss and a hash of the weights."""
    with torch.no_grad():
        loss = model(held_out).item()
        weights = nn.utils.parameters_to_vector(model.parameters()).numpy()
    return {"held_out_loss": round(loss, 4), "weights": hashlib.sha256(weights).hexdigest()[:16]}


def parse_args(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--replicas", type=int, default=4, help="slots per round")
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--inner-steps", type=int, default=30, help="steps per replica and round")
    parser.add_argument("--batch", type=int, default=16, help="windows per inner step")
    parser.add_argument("--width", type=int, default=64, help="embedding dimension")
    return parser.parse_args(arguments)


def main() -> None:
    """Train the model, and print the results as one line of JSON from the main process."""
    args = parse_args()
    windows_per_slot = args.inner_steps * args.batch
    train, held_out = load_text(args.rounds * args.replicas * windows_per_slot)
    loader = DataLoader(TensorDataset(train), batch_size=windows_per_slot)

    torch.manual_seed(0)
    model = LanguageModel(args.width)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replica = Replica(model, args)
    with reknit.join(reknit.State(model=model, outer=outer, moments=replica.moments)) as ring:
        ring.merge("moments.*", "mean_of_all")
        for step in ring.steps(loader, slots=args.replicas):
            for (windows,) in step:
                step.log(loss=replica.train_round(step.index, windows))
            outer.step()
            if ring.is_main_process:
                print(f"round {step.index}: loss {step.metrics['loss']:.3f}", flush=True)
        if ring.is_main_process:
            print(json.dumps(summarize(model, held_out)), flush=True)


if __name__ == "__main__":
    main()
