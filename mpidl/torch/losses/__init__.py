"""Gives the loss of a `use_all_ranks` loop the gradient that it has in one process.

Before each backward pass, `terms` splits the loss into means, sums and other terms, and `review`
compares them between the ranks. `scales` computes each term's factor for this rank. `probe` tells
penalties from terms of the samples, and finds terms that couple samples.
"""
