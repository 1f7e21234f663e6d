"""Optimizer steps for parameters that a model uses, unfreezes or changes at run time."""
