"""Reads the grids of files, and aligns the files with each other and with a trained model."""
