"""Checks the collectives on two ranks against the results that Horovod documents."""
import copy
import numpy as np
import pytest
import torch
import reknit.horovod as hvd
from reknit.errors import UsageError

hvd.init()
rank = hvd.rank()
assert (hvd.size(), hvd.local_size(), hvd.local_rank()) == (2, 2, rank)

x = torch.tensor([1.0, 2.0]) * (1 + 2 * rank)
for op, expected in {hvd.Average: [2, 4], hvd.Sum: [4, 8], hvd.Min: [1, 2], hvd.Max: [3, 6], hvd.Product: [3, 12]}.items():
    assert hvd.allreduce(x, op=op).tolist() == expected
assert hvd.allreduce(x, average=False, prescale_factor=2, postscale_factor=3).tolist() == [24, 48]
assert hvd.allreduce(x + 1e-5, compression=hvd.Compression.fp16).tolist() == [2, 4]
assert hvd.allreduce(torch.tensor(1 + rank)).item() == 1
assert hvd.broadcast(x, 1).tolist() == [3, 6]
assert x[0] == 1 + 2 * rank

matrix = torch.full((2, 2), float(rank))
hvd.allreduce_(matrix[:, 0])
hvd.broadcast_(matrix[:, 1], 1)
assert matrix.tolist() == [[0.5, 1], [0.5, 1]]
assert hvd.broadcast_object({"rank": rank}, 1) == {"rank": 1}
assert hvd.allgather_object(str(rank)) == ["0", "1"]
hvd.barrier()

rows = torch.full((1 + rank,), float(rank), requires_grad=True)
gathered = hvd.allgather(rows)
assert gathered.tolist() == [0, 1, 1]
(gathered @ torch.tensor([1.0, 2.0, 3.0]) * (1 + 2 * rank)).backward()
assert rows.grad.tolist() == [[2], [4, 6]][rank]
for collective, expected in ((hvd.allreduce, 2), (lambda value: hvd.broadcast(value, 1), 2 * rank)):
    value = torch.ones((), requires_grad=True)
    (collective(value) * (1 + 2 * rank)).backward()
    assert value.grad == expected

table, used_once = torch.nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False, sparse=True), torch.zeros(1, requires_grad=True)
sgd = torch.optim.SGD([table.weight, used_once], lr=1.0)
optimizer = hvd.DistributedOptimizer(sgd, op=hvd.Sum, sparse_as_dense=True)
(table(torch.tensor([rank, 2])).sum() + (used_once.sum() if rank else 0)).backward()
with pytest.raises(UsageError, match="sparse"):
    hvd.DistributedOptimizer(sgd).step()
optimizer.step()
assert (table.weight.flatten().tolist(), used_once.item()) == ([-1, -1, -2], -1)
assert copy.deepcopy(optimizer).param_groups[0]["lr"] == 1.0
with pytest.raises(UsageError, match="Adasum"):
    hvd.DistributedOptimizer(sgd, op=hvd.Adasum)
with pytest.raises(UsageError, match="closure"):
    optimizer.step(lambda: 0.0)

class Tagged(torch.nn.Linear):
    tag = rank
    def get_extra_state(self):
        return self.tag
    def set_extra_state(self, state):
        self.tag = state

model = Tagged(1, 1)
sgd = torch.optim.SGD(model.parameters(), lr=np.float64(1 + rank))
hvd.elastic.TorchState(model, sgd).sync()
assert (model.tag, sgd.param_groups[0]["lr"]) == (0, 1)
sgd.param_groups[0]["lr"] = 2 + rank
state = hvd.elastic.TorchState(optimizers=(sgd, rank), epoch=rank)
state.sync()
assert (state.optimizers, state.epoch, sgd.param_groups[0]["lr"]) == ((sgd, 0), 0, 2)
with pytest.raises(UsageError, match="in place"):
    hvd.broadcast_parameters(model.state_dict(), 0)
print("RESULT passed")
hvd.shutdown()
