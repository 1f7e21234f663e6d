"""Safe use of files that several hosts share.

These functions rely only on what NFS, Lustre and GPFS have in common. NFS guarantees the least:

- A client caches failed lookups and file attributes for up to a minute. Only `open` revalidates a
  file or directory, and only `close` and `fsync` send writes (close-to-open consistency, nfs(5)).
  Use `refresh`, `exists`, `stat` or `read_current` for a file that another host has written.
- A client that has a page in its cache writes the whole page back, which undoes another host's
  update of that page. O_APPEND is not atomic either. Use one file for each writer, or `PageWriter`.
- A file that another host replaces may fail with ESTALE while it is open.

Lustre and GPFS keep data coherent, but a shared page makes clients exchange locks, and GPFS may
report an outdated mtime. Clocks differ between hosts and file servers, so nothing may be ordered by
comparing them: see `next_stamp` and `clock_offset_of`.
"""

from mpidl.base.files.sharedfs.lookup import (
    MISSING,
    clock_offset_of,
    exists,
    next_stamp,
    read_current,
    refresh,
    stat,
)
from mpidl.base.files.sharedfs.pages import (
    PAGE,
    Fragment,
    PageWriter,
    find_whole_pages,
    open_to_verify,
    write_fragments,
)

__all__ = [
    "MISSING",
    "PAGE",
    "Fragment",
    "PageWriter",
    "clock_offset_of",
    "exists",
    "find_whole_pages",
    "next_stamp",
    "open_to_verify",
    "read_current",
    "refresh",
    "stat",
    "write_fragments",
]
