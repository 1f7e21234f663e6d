"""Export scikit-learn's handwritten digits: 1,797 gray images of 8 x 8 pixels.

    python examples/digits/make_data.py digits.npz

They are the test set of "Optical Recognition of Handwritten Digits" (Alpaydin and Kaynak, 1998).
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("out", type=Path)
    digits = load_digits()
    pixels = np.round(digits.images * 255 / 16).astype(np.uint8)  # the originals range from 0 to 16
    np.savez(parser.parse_args().out, image=pixels, label=digits.target)


if __name__ == "__main__":
    main()
