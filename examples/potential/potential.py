"""A message-passing interatomic potential whose forces are the gradient of its energy."""

import torch
from torch import nn

CUTOFF = 2.5
BASIS = 24


def mlp(inputs, width, outputs):
    return nn.Sequential(nn.Linear(inputs, width), nn.SiLU(), nn.Linear(width, outputs))


class Potential(nn.Module):
    def __init__(self, width=64, layers=2):
        super().__init__()
        self.embedding = nn.Embedding(3, width)
        self.filters = nn.ModuleList(mlp(BASIS, width, width) for _ in range(layers))
        self.updates = nn.ModuleList(mlp(width, width, width) for _ in range(layers))
        self.readout = mlp(width, width, 1)
        self.register_buffer("centers", torch.linspace(0.8, CUTOFF, BASIS))

    def forward(self, element, position, edges, atoms):
        position = position.detach().requires_grad_()
        target, source = edges.T
        distance = (position[target] - position[source]).norm(dim=1, keepdim=True)
        exponent = -50 * (distance - self.centers) ** 2
        basis = exponent.clamp(min=-20).exp()  # subnormal numbers are slow on CPUs
        envelope = (torch.cos(torch.pi * distance / CUTOFF) + 1) / 2
        features = self.embedding(element)
        for edge_filter, update in zip(self.filters, self.updates, strict=True):
            messages = features[source] * edge_filter(basis) * envelope
            features = features + update(torch.zeros_like(features).index_add(0, target, messages))
        graph = torch.repeat_interleave(atoms)
        energy = position.new_zeros(len(atoms)).index_add(0, graph, self.readout(features)[:, 0])
        (gradient,) = torch.autograd.grad(energy.sum(), position, create_graph=self.training)
        return energy, -gradient

    def training_step(self, batch):
        energy, forces = self(batch["element"], batch["position"], batch["edges"], batch["atoms"])
        energy_mse = (((energy - batch["energy"]) / batch["atoms"]) ** 2).mean()
        # Micro-batches differ in their number of atoms, so this mean is given as (sum, count).
        force_mse = ((forces - batch["forces"]) ** 2).sum(), forces.numel()
        return {"loss": [energy_mse, force_mse], "energy_mse": energy_mse, "force_mse": force_mse}

    def predict_step(self, batch):
        energy, forces = self(batch["element"], batch["position"], batch["edges"], batch["atoms"])
        return {"energy": energy, "forces": list(forces.split(batch["atoms"].tolist()))}
