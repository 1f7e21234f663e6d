"""Models that are a chain of dense layers.

`description` reduces such a model and its transforms to flat arrays. `compiled` runs them in one C
call for `load_model`, and `mpidl.inference.export.c` writes them as source code.
"""
