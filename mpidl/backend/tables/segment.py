"""The lines of `mpidl.backend.table` for sums over rows, batch and group norm on a GPU."""

from __future__ import annotations

from mpidl.backend.signature import CUDA, Kernel, columns, packs, strips, warps

_SEGMENTS = "real(parts*rows*cols)"
_STRIPS = "acc(strips*parts*cols)"
_ROWS = "real(rows*cols)"
_VECTOR = "real(cols)"
_STRIP_SUMS = "real?(strips*cols)"
_PARAMETERS = f"weight:{_VECTOR} bias:{_VECTOR}"
_GROUPS = "count:size samples:size cols:size groups:size rows:size strips:size"

SEGMENTS: dict[str, Kernel] = {
    "strip_moments": Kernel(
        "segments",
        f"x:{_SEGMENTS} mean:{_STRIPS} m2:{_STRIPS} parts:size rows:size cols:size strips:size",
        strips("cols", "strips", "parts"),
        (CUDA,),
    ),
    "merge_moments": Kernel(
        "segments",
        "means:real(strips*cols) squares:real(strips*cols) mean:real(cols) m2:real(cols) "
        "rows:size cols:size strips:size",
        columns("cols"),
        (CUDA,),
    ),
    "strip_dots": Kernel(
        "segments",
        f"dy:{_SEGMENTS} x:{_SEGMENTS} y:real?(parts*rows*cols) mean:acc(parts*cols) sum_dy:{_STRIPS} "
        f"sum_dyx:{_STRIPS} parts:size rows:size cols:size strips:size",
        strips("cols", "strips", "parts"),
        (CUDA,),
    ),
    "batch_norm_scale": Kernel(
        "segments",
        f"weight:{_VECTOR} bias:{_VECTOR} running_mean:{_VECTOR} running_var:{_VECTOR} "
        f"means:{_STRIP_SUMS} squares:{_STRIP_SUMS} sums:float64? kept:float64(4*cols) scale:{_VECTOR} "
        f"shift:{_VECTOR} center:{_VECTOR} rows:size cols:size strips:size momentum:double "
        "eps:double",
        columns("cols"),
        (CUDA,),
    ),
    "batch_norm_dots": Kernel(
        "segments",
        f"dy:{_ROWS} x:{_ROWS} scale:acc?(cols) shift:acc?(cols) center:acc(cols) "
        "sum_dy:acc(strips*cols) sum_dyx:acc(strips*cols) rows:size cols:size strips:size",
        strips("cols", "strips"),
        (CUDA,),
    ),
    "batch_norm_slopes": Kernel(
        "segments",
        f"dweight:{_VECTOR} dbias:{_VECTOR} strip_dy:{_STRIP_SUMS} strip_dyx:{_STRIP_SUMS} "
        "sums:float64?(2*cols) kept:float64(4*cols) a:real?(cols) b:real?(cols) c:real?(cols) "
        "cols:size strips:size",
        columns("cols"),
        (CUDA,),
    ),
    "batch_norm_dx": Kernel(
        "segments",
        f"dy:{_ROWS} x:{_ROWS} scale:acc?(cols) shift:acc?(cols) a:acc(cols) b:acc(cols) "
        f"c:acc(cols) out:{_ROWS} rows:size cols:size",
        packs("rows", "cols"),
        (CUDA,),
    ),
    "group_norm_vectors": Kernel(
        "group_norm",
        f"means:real squares:real {_PARAMETERS} scale:real shift:real center:real rstd:real "
        f"{_GROUPS} eps:double",
        warps("count"),
        (CUDA,),
    ),
    "group_norm_slopes": Kernel(
        "group_norm",
        f"sum_dy:real sum_dyx:real weight:{_VECTOR} center:real rstd:real dweight:real?(cols) "
        f"dbias:real?(cols) b:real? c:real? {_GROUPS} warps:size",
        warps("warps"),
        (CUDA,),
    ),
}
