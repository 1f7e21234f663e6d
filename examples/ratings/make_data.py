"""Generate ratings from hidden factors of users and items.

    python examples/ratings/make_data.py ratings.npz

The archive has `pairs` (n, 2) int64, the ids of a user and an item, and `target` (n, 1) float32,
the rating. Some items are much more popular than others. The noise limits the RMSE to 0.3.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

USERS = 4000
ITEMS = 1000
FACTORS = 4
NOISE = 0.3


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("out", type=Path)
    parser.add_argument("--ratings", type=int, default=300_000)
    args = parser.parse_args()
    rng = np.random.default_rng(0)
    tastes = rng.normal(0, 0.6, (USERS, FACTORS))
    traits = rng.normal(0, 0.6, (ITEMS, FACTORS))
    quality = rng.normal(3, 0.4, ITEMS)
    popularity = 1 / (20 + rng.permutation(ITEMS))
    users = rng.integers(USERS, size=args.ratings)
    items = rng.choice(ITEMS, args.ratings, p=popularity / popularity.sum())
    ratings = rng.normal(quality[items] + (tastes[users] * traits[items]).sum(1), NOISE)
    args.out.parent.mkdir(parents=True, exist_ok=True)
    np.savez(args.out, pairs=np.stack([users, items], 1), target=ratings[:, None].astype("f4"))


if __name__ == "__main__":
    main()
