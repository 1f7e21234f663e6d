"""`mpidl train`: its loop and step, callbacks, evaluation, the trial of recipes, DP-SGD.

Concepts and the modules that own them:

* Gradient accumulation over micro-batches: `step/accumulation.py`.
* Comparing the samples of custom datasets at start-up: `feed/comparison.py`.
* Variants of the training step: `StepParts` in `step/engine.py`, chosen in `assemble_step.py`.
* Reasons to rebuild a trainer's components: `assembler.py`.
* Changed settings on resume: `state/changes.py`.
* When ranks capture, replay and drop CUDA graphs: `step/graphs.py`.
"""
