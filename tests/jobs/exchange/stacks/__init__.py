"""MPI libraries with their network layers, and the program that `test_mpis.py` runs on each."""
