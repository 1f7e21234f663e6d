"""Conversion of PyTorch modules to mpidl layers.

`trace` records the operations of a module, `conversion` rewrites them and maps each to layers (its
counterpart), `graph` nests these layers, and `check` verifies the result against the module.
"""
