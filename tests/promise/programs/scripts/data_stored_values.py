"""Packed values and numbered series, as 0.5.0 read them."""

from _common import report, write
from _files import PACKED, PACKING, as_release, convert, write_hdf5


def shard_series(name):
    rows = [f"2020-01-{day},{n},{day * n % 7}.5" for day in range(10, 22) for n in (1, 2, 3)]
    write("levels.csv", "\n".join([f"date,{name},level", *rows]))
    return convert("shard levels.csv --feature level --label level --frames 3 --ahead 1")


write_hdf5("air.h5", {"t": PACKED}, {"t": PACKING})
wells = shard_series("well")
with as_release("0.5.0"):
    packed = [convert(f"{name} air.h5 --feature t") for name in ("index", "shard")]
    report(packed=packed, wells=wells, ponds=shard_series("pond"))
