"""The examples of the manual's first run, at their smallest sizes."""

from __future__ import annotations

import re

PAGE = "examples/README.md"


def final(output, metric):
    """Return a metric from the line that ends a training run."""
    return float(re.search(rf"done after .*?{metric} (-?[\d.]+)", output, re.IGNORECASE)[1])


# An excerpt of each example's block -> the smallest sizes at which the example runs, by file
SMALLEST = {
    "augmented.toml": {"fashion-mnist/augmented.toml": {"epochs": 1}},
    "king-james": {"king-james/run.toml": {"epoch_samples": 64}},
    "diabetes": {"diabetes/run.toml": {"epochs": 1}},
    "shapes": {"shapes/make_data.py": {"count": 80}, "shapes/run.toml": {"epochs": 1}},
    "sunspots": {"sunspots/run.toml": {"epochs": 1}},
    "burgers": {
        "burgers/make_data.py": {"samples": 32, "test_samples": 4},
        "burgers/run.toml": {"epochs": 1, "width": 8},
    },
    "vorticity": {
        "vorticity/make_data.py": {"samples": 16, "test_samples": 2, "frames": 5, "size": 16},
        "vorticity/run.toml": {"epochs": 1, "width": 4, "modes": 3},
    },
}
