"""Where files have their samples, with their ids, times and coordinates."""
