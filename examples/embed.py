"""Computes an embedding for each file of Python's standard library, with leased shards.

Run it in one process with `python examples/embed.py`, or with four workers with `reknit run --ring
--nproc-per-node 4 examples/embed.py`.
"""

import re
import sysconfig
import zlib
from pathlib import Path

import torch

import reknit

WORDS = 4096
files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
torch.manual_seed(0)  # Create the same model on all workers.
model = torch.nn.EmbeddingBag(WORDS, 64)


def embed(file: Path) -> torch.Tensor:
    words = re.findall(r"\w+", file.read_text(errors="replace"))
    return model(torch.tensor([[zlib.crc32(word.encode()) % WORDS for word in words]]))[0]


work = reknit.lease("embed", files, size=8)
with torch.no_grad():
    for shard in work:
        shard.result = torch.stack([embed(file) for file in shard])

for (path,) in reknit.lease(
    "write", ["vectors.pt"]
):  # One worker writes; another takes over if it dies.
    vectors = torch.cat(work.results())
    names = [file.name for file in files]
    torch.save({"files": names, "vectors": vectors}, path)
    near = torch.cosine_similarity(vectors, vectors[names.index("ast.py")]).argsort(descending=True)
    print(f"{len(files)} files, nearest to ast.py: {names[near[1]]}")
