"""Commands of the manual's page on custom data."""

from __future__ import annotations

SHARD_PHOTOS = "mpidl shard photos --size 128 --out data/photos --split 0.9,0.1 --stratify"
