"""Export scikit-learn's diabetes dataset: ten features of 442 patients, and disease progression.

    python examples/diabetes/make_data.py diabetes.npz

The archive has `features` (442, 10) float32 in their own units, and `target` (442, 1) float32, a
measure of the progression of the disease (Efron et al., 2004). The targets are stored as floats
because integer targets would be read as classes.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from sklearn.datasets import load_diabetes


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("out", type=Path)
    args = parser.parse_args()
    features, target = load_diabetes(return_X_y=True, scaled=False)
    np.savez(args.out, features=features.astype("f4"), target=target[:, None].astype("f4"))


if __name__ == "__main__":
    main()
