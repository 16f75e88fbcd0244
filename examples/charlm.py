"""Trains a small character-level transformer on the Python documentation that ships with `pydoc`.

    reknit run --ring --nproc-per-node 2 examples/charlm.py

The example needs no downloads and no packages other than torch and reknit.
"""

from __future__ import annotations

import argparse
import pydoc_data.topics

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset

import reknit


class Text(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """A dataset of consecutive windows of a text.

    The target of each window is the same window shifted by one.

    Args:
        text: The training text.
        block: The number of characters per window.
    """

    def __init__(self, text: str, block: int) -> None:
        self.alphabet = sorted(set(text))
        numbers = {c: i for i, c in enumerate(self.alphabet)}
        self.codes = torch.tensor([numbers[c] for c in text], dtype=torch.int64)
        self.block = block

    def __len__(self) -> int:
        """Return the number of windows."""
        return (len(self.codes) - 1) // self.block

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the character codes of a window and of its targets, each of shape (block,)."""
        at = index * self.block
        return self.codes[at : at + self.block], self.codes[at + 1 : at + self.block + 1]


class Writer(nn.Module):
    """A decoder-only transformer that predicts the next character.

    Args:
        alphabet: The number of distinct characters.
        block: The maximum context length.
        width: The embedding dimension.
        layers: The number of transformer blocks.
    """

    def __init__(self, alphabet: int, block: int, width: int = 96, layers: int = 2) -> None:
        super().__init__()
        self.token = nn.Embedding(alphabet, width)
        self.place = nn.Parameter(torch.zeros(block, width))
        layer = nn.TransformerEncoderLayer(
            width, 4, 4 * width, dropout=0.1, batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, alphabet)
        self.register_buffer(
            "mask", nn.Transformer.generate_square_subsequent_mask(block), persistent=False
        )

    def forward(self, codes: torch.Tensor) -> torch.Tensor:
        """Map codes (B, T) to logits (B, T, alphabet)."""
        length = codes.shape[1]
        x = self.token(codes) + self.place[:length]
        return self.head(self.blocks(x, mask=self.mask[:length, :length], is_causal=True))


def generate(model: Writer, text: Text, prompt: str, length: int) -> str:
    """Sample `length` characters from the model, and return them appended to `prompt`."""
    numbers = {c: i for i, c in enumerate(text.alphabet)}
    codes = [numbers[c] for c in prompt]
    model.eval()
    with torch.no_grad():
        for _ in range(length):
            logits = model(torch.tensor([codes[-text.block :]]))[0, -1]
            codes.append(int(torch.multinomial(F.softmax(logits / 0.7, dim=-1), 1)))
    return "".join(text.alphabet[c] for c in codes)


def main() -> None:
    """Train the model and print a sample of generated text."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--characters", type=int, default=200_000)
    parser.add_argument("--block", type=int, default=64)
    parser.add_argument("--log-steps", action="store_true", help="print the loss of every step")
    args = parser.parse_args()

    torch.manual_seed(0)
    text = Text("\n".join(pydoc_data.topics.topics.values())[: args.characters], args.block)
    model = Writer(len(text.alphabet), args.block)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(text, micro_batch=16, slots=4, epochs=args.epochs, seed=0):
            for codes, targets in step:
                step.backward(F.cross_entropy(model(codes).flatten(0, 1), targets.flatten()))
            optimizer.step()
            if ring.is_main_process and args.log_steps:
                print(f"step {step.index}: loss {step.loss:.5f}", flush=True)
            if ring.is_main_process and step.ends_epoch:
                print(f"epoch {step.epoch}: loss {step.loss:.3f}", flush=True)
        if ring.is_main_process:
            print(generate(model, text, "The ", 300), flush=True)


if __name__ == "__main__":
    main()
