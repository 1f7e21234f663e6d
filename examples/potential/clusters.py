"""Clusters of 4 to 16 noble gas atoms with Lennard-Jones energies and forces, as graphs."""

import torch

SIGMA = torch.tensor([0.9, 1.0, 1.1])  # of each element, in reduced units
CUTOFF = 2.5
LATTICE = 1.25 * torch.cartesian_prod(*[torch.arange(3.0)] * 3)


def lennard_jones(element, position):
    """Return the energy of a cluster and the forces on its atoms."""
    first, second = torch.triu_indices(len(element), len(element), 1)
    position = position.clone().requires_grad_()
    with torch.enable_grad():
        distance = (position[first] - position[second]).norm(dim=1)
        power = ((SIGMA[element[first]] + SIGMA[element[second]]) / 2 / distance) ** 6
        energy = (4 * (power**2 - power)).sum()
        return energy.detach(), -torch.autograd.grad(energy, position)[0]


def make_cluster(generator):
    """Return a sample: atoms near random sites of a lattice."""
    atoms = int(torch.randint(4, 17, (), generator=generator))
    element = torch.randint(len(SIGMA), (atoms,), generator=generator)
    position = LATTICE[torch.randperm(len(LATTICE), generator=generator)[:atoms]]
    position = position + 0.04 * torch.randn(atoms, 3, generator=generator)
    energy, forces = lennard_jones(element, position)
    return {"element": element, "position": position, "energy": energy, "forces": forces}


class Clusters(torch.utils.data.Dataset):
    def __init__(self, samples=2048, seed=0):
        generator = torch.Generator().manual_seed(seed)
        self.clusters = [make_cluster(generator) for _ in range(samples)]

    def __len__(self):
        return len(self.clusters)

    def __getitem__(self, index):
        cluster = self.clusters[index]
        near = torch.cdist(cluster["position"], cluster["position"]) < CUTOFF
        return cluster | {"edges": near.fill_diagonal_(False).nonzero()}

    def collate(self, samples):
        """Join the graphs of a batch into one graph."""
        atoms = torch.tensor([len(sample["element"]) for sample in samples])
        starts = atoms.cumsum(0) - atoms
        edges = [sample["edges"] + start for sample, start in zip(samples, starts, strict=True)]
        batch = {
            name: torch.cat([sample[name] for sample in samples])
            for name in ("element", "position", "forces")
        }
        energy = torch.stack([sample["energy"] for sample in samples])
        return batch | {"edges": torch.cat(edges), "energy": energy, "atoms": atoms}


def held_out():
    """Return the validation set."""
    return Clusters(samples=256, seed=1)
