"""A denoising diffusion model (DDPM): a convolutional network predicts the added noise."""

import torch
from torch import nn
from torch.nn import functional

TIMESTEPS = 100


class Block(nn.Module):
    def __init__(self, width, dilation):
        super().__init__()
        self.time = nn.Embedding(TIMESTEPS, width)
        self.norm = nn.GroupNorm(4, width)
        self.conv = nn.Conv2d(width, width, 3, padding=dilation, dilation=dilation)

    def forward(self, x, timestep):
        shift = self.time(timestep)[..., None, None]
        return x + self.conv(functional.silu(self.norm(x) + shift))


class Diffusion(nn.Module):
    def __init__(self, width=32):
        super().__init__()
        self.stem = nn.Conv2d(1, width, 3, padding=1)
        self.blocks = nn.ModuleList(Block(width, dilation) for dilation in (1, 2, 4, 1))
        self.head = nn.Conv2d(width, 1, 3, padding=1)
        self.register_buffer("beta", torch.linspace(1e-3, 0.12, TIMESTEPS))
        self.register_buffer("alpha_bar", torch.cumprod(1 - self.beta, 0))

    def forward(self, x, timestep):
        x = self.stem(x)
        for block in self.blocks:
            x = block(x, timestep)
        return self.head(x)

    def training_step(self, images):
        timestep = torch.randint(TIMESTEPS, (len(images),), device=images.device)
        alpha_bar, noise = self.alpha_bar[timestep].view(-1, 1, 1, 1), torch.randn_like(images)
        noisy = alpha_bar.sqrt() * images + (1 - alpha_bar).sqrt() * noise
        return functional.mse_loss(self(noisy, timestep), noise)

    @torch.no_grad()
    def predict_step(self, batch):
        """Generate as many images as the batch has samples."""
        x = torch.randn(len(batch), 1, 16, 16, device=self.beta.device)
        for t in reversed(range(TIMESTEPS)):
            beta, noise = self.beta[t], self(x, torch.full((len(x),), t, device=x.device))
            x = (x - beta / (1 - self.alpha_bar[t]).sqrt() * noise) / (1 - beta).sqrt()
            if t:
                x += beta.sqrt() * torch.randn_like(x)
        return {"image": x}
