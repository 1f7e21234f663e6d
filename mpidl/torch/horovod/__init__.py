"""Internals of the Horovod API: exceptions, validation, running collectives, and the timeline."""
