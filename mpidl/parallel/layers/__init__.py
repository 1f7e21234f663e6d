"""Model-parallel versions of the layers."""
