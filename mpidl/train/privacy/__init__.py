"""Differentially private training (DP-SGD): per-sample clipping, noise and accounting."""
