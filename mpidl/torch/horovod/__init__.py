"""The machinery behind Horovod's API: errors, named calls, their execution and the timeline."""
