"""Sliding windows over an array, and over a table of several series."""

from _common import report, write
from _files import convert, normal, write_hdf5

write_hdf5("flow.h5", {"u": normal(14, 3, 4)})
rows = [f"2020-01-{day},{n},{day * n % 7}.5" for day in range(10, 22) for n in (1, 2, 3)]
write("levels.csv", "\n".join(["date,station,level", *rows]))
window = "--frames 3 --ahead 2"
report(
    index=convert(f"index flow.h5 --feature u --label u {window} --stride 2"),
    shard=convert(f"shard flow.h5 --feature u --label u {window}"),
    table=convert(f"shard levels.csv --feature level --label level {window}"),
)
