"""Everything in mpidl that depends on PyTorch's internals or changes PyTorch.

* `private`: PyTorch's private names. Importing this module imports PyTorch.
* `replace`: the attributes of PyTorch and of `builtins` that mpidl replaces.
* `batch_norm`: the patches of synchronized batch norm, for eager and compiled code.
* `untraced`: keeps `torch.compile` out of mpidl's hooks and wrappers.
* `loaders`: the patches of DataLoader in the trials of `mpidl check`.
* `workers`: keeps stop signals from killing DataLoader workers.
* `sources`: runs a job's original code instead of edited files.
* `pretrained`: redirects `from_pretrained` of transformers to the files that a run has stored.
* `paddle`: the replacements and private names of PaddlePaddle.
* `lookup`: finds names, and raises a clear error if the installed PyTorch lacks one.

`tests/static/patch_rule.py` rejects private names and such assignments in all other packages.
"""
