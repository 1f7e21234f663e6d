"""The files of a script: intercepts reads and writes, records them, and protects saves."""
