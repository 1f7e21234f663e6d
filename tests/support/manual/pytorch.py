"""The files that the manual's page on PyTorch modules prints."""

from __future__ import annotations

PAGE = "docs/guide/model.md"
FILES = {"data": "np.savez(", "net": "class Net", "loss": "def pinball", "config": "[loss]"}
NAMES = "data.py", "net.py", "loss.py", "run.toml"
