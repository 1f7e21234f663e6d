"""Recovers the facts that a file of an earlier release lacks, at the time they are needed.

These modules need the training dataset, the new input or the running job, so they cannot run when
a file is opened. The code that finds a fact absent calls them. Unlike the migration steps, they
import from any package.
"""
