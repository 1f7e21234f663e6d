"""The public interface: lists of it, and what a later version has lost of one.

`public.toml` declares the public Python names, class members, flags and environment variables. All
commands, settings, routes, exit statuses and extras are public too. `lists` records their
signatures and defaults, for each release and for the working tree (see `history`).

    python -m tests.interface           # what the working tree has lost; exit 1 where it has
    python -m tests.interface --write   # record the working tree, after an addition
"""
