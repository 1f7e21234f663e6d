"""Images (1, 16, 16) of rings with values in [-1, 1], without labels."""

import torch

SIZE = 16


class Rings(torch.utils.data.Dataset):
    def __init__(self, samples=2048, seed=0):
        generator = torch.Generator().manual_seed(seed)
        center = 5.5 + 4 * torch.rand(samples, 2, 1, 1, generator=generator)
        radius = 2 + 3 * torch.rand(samples, 1, 1, 1, generator=generator)
        grid = torch.stack(torch.meshgrid(*[torch.arange(SIZE)] * 2, indexing="ij"))
        distance = (grid - center).norm(dim=1, keepdim=True)
        self.images = 2 * torch.exp(-((distance - radius) ** 2)) - 1

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        image = self.images[index]
        return image.flip(-1) if torch.rand(()) < 0.5 else image  # drawn anew in each epoch


def held_out():
    """Return the validation set."""
    return Rings(samples=256, seed=1)
