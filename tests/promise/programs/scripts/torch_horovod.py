"""A Horovod loop with sparse gradients and a subclass of a PyTorch optimizer."""

import torch
from _common import report
from _loops import weights

import mpidl.torch as hvd


class DecayingSGD(torch.optim.SGD):
    def step(self, closure=None):
        self.param_groups[0]["lr"] *= 0.9
        return super().step(closure)


hvd.init()
torch.manual_seed(hvd.rank())
model = torch.nn.Sequential(torch.nn.Embedding(5, 3, sparse=True), torch.nn.Linear(3, 1))
optimizer = hvd.DistributedOptimizer(DecayingSGD(model.parameters(), 0.1), model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
losses = []
for step in range(4):
    optimizer.zero_grad()
    loss = (model(torch.tensor([step, hvd.rank(), step])) - 1).square().mean()
    loss.backward()
    optimizer.step()
    losses.append(hvd.allreduce(loss.detach()).item())
report(losses=losses, weights=weights(model))
