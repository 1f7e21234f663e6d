"""The rows of the table: what both contenders train, and how."""

from __future__ import annotations

from dataclasses import dataclass

RANKS = 2
LEARNING_RATE = 1e-3
STORED = ("images", "ratings")  # as shards for mpidl, and as tensors in memory for PyTorch


@dataclass(frozen=True)
class Row:
    """A job. `model` is a name in work.py, and so is `data` unless it is in `STORED`."""

    model: str
    data: str
    samples: int  # per rank and step
    momentum: float | None = None  # of SGD; None selects Adam
    ema: float = 0.0
    has_convolutions: bool = False
    compiles: bool = True

    def format_settings(self) -> str:
        data = self.data if self.data in STORED else f"work.py:{self.data}"
        lines = [
            f'model.name = "work.py:{self.model}"',
            f'data.train = "{data}"',
            f"train = {{epochs = 1000, global_batch = {RANKS * self.samples}}}",
            f"optim.lr = {LEARNING_RATE}",
            f"optim.ema = {self.ema}",
        ]
        if self.momentum is None:
            lines += ['optim.name = "adam"']
        else:
            lines += ['optim.name = "sgd"', f"optim.momentum = {self.momentum}"]
        if self.data == "ratings":
            lines += ['task.name = "regression"', 'loss.name = "work.py:mse"']
            lines += ['sync.strategy = "hogwild"']
        return "\n".join(lines)


# torch.compile supports neither sparse gradients nor the second derivatives of a potential. For the
# varying lengths of "lora", it fails where DDP splits the graph (PyTorch 2.13).
ROWS = {
    "hogwild": Row("Factors", "ratings", 512, momentum=0.0, compiles=False),
    "mlp": Row("mlp", "images", 64, momentum=0.9),
    "cnn": Row("cnn", "images", 64, momentum=0.9, has_convolutions=True),
    "gpt": Row("GPT", "sequences", 8),
    "potential": Row("Potential", "atoms", 32, compiles=False),
    "diffusion": Row("Diffusion", "ring_images", 32, ema=0.98, has_convolutions=True),
    "lora": Row("lora", "conversations", 4, compiles=False),
}
