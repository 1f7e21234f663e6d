"""The optimizers and schedulers that a module returns from `configure_optimizers`."""
