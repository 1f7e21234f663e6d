"""The public interface: what the manual of the last release shows, and how this tree differs.

`public.toml` declares the public Python names, class members, flags and environment variables.
Commands, settings, routes, exit statuses and extras are public too, unless it lists them as
internal. `lists/interface.txt` records their signatures and defaults in the last release.

    python -m tests.interface             # the differences; exit 1 if the changelog omits one
    python -m tests.interface --release   # record the working tree as the last release
"""
