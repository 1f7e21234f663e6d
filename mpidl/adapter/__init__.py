"""A PyTorch module or loss within a run: batches, targets' shapes, custom steps, conversion.

It is imported only if a model uses such a module.

Concepts and the modules that own them:

* A tensor as an array: `tensors.py`.
* PyTorch state as bytes: tensors, aliases, classes: `snapshot/codec.py`.
* PyTorch's precision flags: `flags.py`.
* Detecting a loss that depends on the batch split: `step/split.py`; from the autograd graph,
  `step/graph.py`.
* Comparing a saved, converted or exported model with the original: `verify`.
"""
