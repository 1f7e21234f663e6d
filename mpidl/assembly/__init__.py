"""Sets a run up for its data: axes, normalization, units, baselines; `save_model` files.

Concepts and the modules that own them:

* Baselines and intervals; data leakage; the result of a run: `baselines`; `history/leaks.py`;
  `mpidl/report/comparison.py`.
* Describing and rebuilding a hand-built model; input gradients of a whole model: `handbuilt`;
  `mpidl/inference/derivatives.py`.
"""
