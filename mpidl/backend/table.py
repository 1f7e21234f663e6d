"""The kernel table: one entry per kernel, with the same arguments in C, CUDA and NumPy.

`mpidl.backend.signature` defines the syntax and checks every call against it. The backends and
their tests are all derived from this table.
"""

from __future__ import annotations

from mpidl.backend.kernels import codes
from mpidl.backend.layer_table import CONVOLUTIONS, SEGMENTS, SEQUENCES
from mpidl.backend.signature import (
    CUDA,
    PLAIN,
    C,
    Kernel,
    blocks,
    columns,
    each,
    packs,
    rows,
    strips,
    warps,
)

_STILL = "g.n*g.d*g.h*g.w*g.c"
_MOVED = "real(g.n*g.od*g.oh*g.ow*g.c)"
_PIXELS = ("g.n", "g.od", "g.oh", "g.ow")
_DRAWN = "samples:int64(g.n) seed:size epoch:size g:augment_geometry"
_MOVE = f"out:{_MOVED} {_DRAWN} scale:number shift:number fill:number"
_MIX = "share:acc(n) table:int64(count) samples:int64(n) seed:size epoch:size"

AUGMENT: dict[str, Kernel] = {
    "augment_gather": Kernel("augment", f"x:real({_STILL}) {_MOVE}", each(*_PIXELS)),
    "augment_gather_u8": Kernel("augment", f"x:uint8({_STILL}) {_MOVE}", each(*_PIXELS)),
    "augment_vectors": Kernel(
        "augment",
        f"x:{_MOVED} samples:int64(g.n) vectors:int64(2*count) count:size seed:size epoch:size "
        "g:augment_geometry shift:number",
        each(*_PIXELS),
    ),
    "augment_resize": Kernel(
        "augment",
        "x:real(n*h*w*c) out:real(n*oh*ow*c) boxes:int64(2*count) samples:int64(n) seed:size "
        "epoch:size n:size h:size w:size c:size oh:size ow:size count:size nearest:size",
        each("n", "oh", "ow"),
    ),
    "augment_cutout": Kernel(
        "augment",
        "x:real(n*h*w*c) samples:int64(n) seed:size epoch:size n:size h:size w:size c:size "
        "size:size chance:size",
        each("n", "size", "size"),
    ),
    "augment_jitter": Kernel(
        "augment",
        "x:real(n*pixels*c) samples:int64(n) seed:size epoch:size n:size pixels:size c:size "
        "black:number brightness:number contrast:number saturation:number",
        warps("n"),
    ),
    "augment_noise": Kernel(
        "augment",
        "x:real(n*size) samples:int64(n) seed:size epoch:size n:size size:size std:number",
        each("n", "size"),
    ),
    "augment_mixup": Kernel(
        "augment",
        f"x:real(n*size) other:real(n*size) {_MIX} n:size size:size count:size chance:size",
        blocks("n"),
    ),
    "augment_cutmix": Kernel(
        "augment",
        f"x:real(n*h*w*c) other:real(n*h*w*c) {_MIX} n:size h:size w:size c:size count:size "
        "chance:size",
        blocks("n"),
    ),
}


_MOMENTS = "p:real(n) g:real(n) m:real(n) v:real(n)"
_CONTROL = f"control:float64({codes('CONTROL')['size']})"
_HELD = f"held:float64({codes('HELD')['size']})"

OPTIM: dict[str, Kernel] = {
    "sgd_step": Kernel(
        "optim",
        "p:real(n) g:real(n) v:real(n) n:size lr:number momentum:number weight_decay:number "
        "nesterov:code",
        None,
        (PLAIN, C),
    ),
    "adam_step": Kernel(
        "optim",
        f"{_MOMENTS} n:size lr:number beta1:number beta2:number eps:number weight_decay:number "
        "fix1:number fix2:number decoupled:code",
        None,
        (PLAIN, C),
    ),
    "adam_direction": Kernel(
        "optim",
        f"{_MOMENTS} out:real(n) n:size beta1:number beta2:number eps:number weight_decay:number "
        "fix1:number fix2:number",
        None,
        (PLAIN, C),
    ),
    "step_control": Kernel(
        "optim",
        f"sums:real(8) squares:float64(1) given:float64(2) {_HELD} {_CONTROL} beta1:double "
        "beta2:double interval:size",
        each(),
        (PLAIN, CUDA),
    ),
    "gather_step": Kernel(
        "bursts",
        "scalars:real(8) table:float64 cursor:int64(1) inputs:float64(width) order:int32 "
        "all_x:uint8 all_y:uint8 x:uint8(rows*x_bytes) y:uint8(rows*y_bytes) width:size "
        "offset:size rows:size x_bytes:size y_bytes:size threads:size",
        each("threads"),
        (PLAIN, CUDA),
    ),
    "record_step": Kernel(
        "bursts",
        f"local:real(8) sums:real(8) {_HELD} outcomes:float64 cursor:int64(1)",
        each(),
        (PLAIN, CUDA),
    ),
    "controlled_sgd": Kernel(
        "optim",
        f"p:real(n) g:real(n) v:real(n) {_CONTROL} n:size momentum:number weight_decay:number "
        "nesterov:code",
        each("n"),
        (PLAIN, CUDA),
    ),
    "controlled_adam": Kernel(
        "optim",
        f"{_MOMENTS} {_CONTROL} n:size beta1:number beta2:number eps:number weight_decay:number "
        "decoupled:code",
        each("n"),
        (PLAIN, CUDA),
    ),
    "controlled_direction": Kernel(
        "optim",
        f"{_MOMENTS} out:real(n) {_CONTROL} n:size beta1:number beta2:number eps:number "
        "weight_decay:number",
        each("n"),
        (PLAIN, CUDA),
    ),
    "controlled_descent": Kernel(
        "optim", f"p:real(n) u:real(n) {_CONTROL} n:size", each("n"), (PLAIN, CUDA)
    ),
    "sparse_sgd": Kernel("optim", "p:real(n) g:real(n) n:size lr:number", each("n")),
    "slot_squares": Kernel(
        "optim",
        "x:real starts:int64(slots) stops:int64(slots) out:float64(slots) slots:size",
        blocks("slots"),
    ),
    "slot_scale": Kernel(
        "optim",
        "x:real starts:int64(slots) stops:int64(slots) factors:float64(slots) slots:size",
        blocks("slots"),
    ),
    "slot_join": Kernel(
        "optim",
        "parts:float64 first:int64 out:float64(slots) slots:size",
        warps("slots"),
        (PLAIN, CUDA),
    ),
}


# Number of atomic counters, one per group of columns, with which the last block of a strip
# reduction detects that the other blocks have finished.
TICKETS = 16 * 16 * 8
_ROWS = "real(rows*cols)"
_SEGMENTS = "real(parts*rows*cols)"
_STATISTIC = "acc(parts*cols)"
_RAMP = "low:double high:double leak:double"
_TICKETS = "tickets:uint32(16*16*8)"
_INT8 = "w:int8(panels*groups*32*4) base:int32(panels*32) scales:float32(panels*32)"
_INT8_DENSE = (
    f"x:float32(rows*k) {_INT8} bias:float32?(cols) out:float32(rows*cols) rows:size cols:size "
    "k:size panels:size groups:size relu:code"
)
_INT8_CONV = (
    f"x:float32({_STILL}) {_INT8} bias:float32?(g.outputs) "
    "out:float32(g.n*outs*g.outputs) g:conv_geometry panels:size groups:size pool:size outs:size "
    "relu:code"
)

KERNELS: dict[str, Kernel] = {
    "bias_act": Kernel(
        "pointwise",
        f"y:{_ROWS} bias:acc(cols) rows:size cols:size relu:code",
        packs("rows", "cols"),
    ),
    "relu_forward": Kernel("pointwise", "x:real(n) out:real(n) n:size", each("n")),
    "relu_backward": Kernel("pointwise", "dy:real(n) y:real(n) out:real(n) n:size", each("n")),
    "column_sums": Kernel(
        "pointwise",
        f"x:{_ROWS} out:acc(cols) rows:size cols:size",
        None,
        (PLAIN, C),
        passes=("strip_sums",),
    ),
    "strip_sums": Kernel(
        "pointwise",
        f"x:{_ROWS} parts:acc?(strips*cols) out:acc(cols) {_TICKETS} rows:size cols:size "
        "strips:size",
        strips("cols", "strips"),
        (CUDA,),
    ),
    "add_strips": Kernel(
        "pointwise",
        "first:real(strips*cols) second:real?(strips*cols) out:real(cols) second_out:real?(cols) "
        "cols:size strips:size",
        columns("cols"),
        (CUDA,),
    ),
    "sum_parts": Kernel(
        "pointwise",
        "x:real(n) parts:float64(count) n:size count:size",
        blocks("count"),
        (CUDA,),
    ),
    "sum_byte_parts": Kernel(
        "pointwise",
        "x:uint8(n) parts:float64(count) n:size count:size",
        blocks("count"),
        (CUDA,),
    ),
    "sum_whole": Kernel(
        "pointwise",
        "parts:float64(count) out:real(1) count:size scale:double",
        blocks(),
        (CUDA,),
    ),
    "scale_u8": Kernel(
        "pointwise", "x:uint8(n) out:real(n) n:size scale:number shift:number", each("n")
    ),
    "round_copy": Kernel("pointwise", "x:acc(n) out:real(n) n:size", packs("n"), (CUDA,)),
    "act_forward": Kernel("activation", "x:real(n) out:real(n) n:size kind:code", each("n")),
    "act_backward": Kernel(
        "activation", "dy:real(n) x:real(n) y:real(n) out:real(n) n:size kind:code", each("n")
    ),
    "ramp_forward": Kernel("activation", f"x:real(n) out:real(n) n:size {_RAMP}", None, (C,)),
    "ramp_backward": Kernel(
        "activation", f"dy:real(n) x:real(n) out:real(n) n:size {_RAMP}", None, (C,)
    ),
    "add": Kernel("pointwise", "a:real(n) b:real(n) out:real(n) n:size relu:code", packs("n")),
    "widen_copy": Kernel("pointwise", "x:real(n) out:acc(n) n:size", packs("n"), (PLAIN, CUDA)),
    "copy_rows": Kernel(
        "pointwise",
        "x:view addend:real?(rows*cols) out:view rows:size cols:size x_stride:size out_stride:size",
        packs("rows", "cols"),
        (PLAIN, CUDA),
    ),
    "sparse_along": Kernel(
        "pointwise",
        "x:real(before*size*after) out:real(before*count*after) starts:int64(bounds) "
        "columns:int64(entries) values:real(entries) before:size after:size count:size size:size "
        "bounds:size entries:size",
        None,
        (C,),
    ),
    "dropout": Kernel(
        "activation",
        "x:real(n) out:real(n) n:size keep:double drawn:int64(3) stream:size",
        each("n"),
    ),
    "row_norm_forward": Kernel(
        "norm",
        f"x:{_ROWS} gamma:acc(cols) beta:acc?(cols) out:{_ROWS} mean:acc(rows) rstd:acc(rows) "
        "rows:size cols:size eps:number center:code",
        rows("rows", "cols"),
    ),
    "row_norm_backward": Kernel(
        "norm",
        f"dy:{_ROWS} x:{_ROWS} gamma:acc(cols) mean:acc(rows) rstd:acc(rows) out:{_ROWS} "
        "rows:size cols:size center:code",
        rows("rows", "cols", held=4),
    ),
    "row_norm_backward_add": Kernel(
        "norm",
        f"dy:{_ROWS} x:{_ROWS} gamma:acc(cols) mean:acc(rows) rstd:acc(rows) addend:{_ROWS} "
        f"out:{_ROWS} rows:size cols:size center:code",
        rows("rows", "cols", held=4),
        (PLAIN, CUDA),
    ),
    "row_norm_parameters": Kernel(
        "norm",
        f"dy:{_ROWS} x:{_ROWS} mean:acc(rows) rstd:acc(rows) dgamma:acc(cols) dbeta:acc?(cols) "
        "rows:size cols:size",
        None,
        (PLAIN, C),
        passes=("strip_parameters",),
    ),
    "strip_parameters": Kernel(
        "norm",
        f"dy:{_ROWS} x:{_ROWS} mean:acc(rows) rstd:acc(rows) parts:acc?(2*strips*cols) "
        f"dgamma:acc(cols) dbeta:acc?(cols) {_TICKETS} rows:size cols:size strips:size",
        strips("cols", "strips"),
        (CUDA,),
    ),
    "segment_moments": Kernel(
        "norm",
        f"x:{_SEGMENTS} mean:{_STATISTIC} m2:{_STATISTIC} parts:size rows:size cols:size",
        None,
        (PLAIN, C),
        passes=("strip_moments", "merge_moments"),
    ),
    "segment_affine": Kernel(
        "norm",
        f"x:{_SEGMENTS} scale:{_STATISTIC} shift:{_STATISTIC} residual:real?(parts*rows*cols) "
        f"out:{_SEGMENTS} parts:size rows:size cols:size relu:code",
        packs("parts", "rows", "cols"),
    ),
    "segment_dots": Kernel(
        "norm",
        f"dy:{_SEGMENTS} x:{_SEGMENTS} y:real?(parts*rows*cols) mean:{_STATISTIC} "
        f"sum_dy:{_STATISTIC} sum_dyx:{_STATISTIC} parts:size rows:size cols:size",
        None,
        (PLAIN, C),
        passes=("strip_dots", "add_strips"),
    ),
    "segment_activate": Kernel(
        "norm",
        f"x:{_SEGMENTS} scale:{_STATISTIC} shift:{_STATISTIC} out:{_SEGMENTS} parts:size "
        f"rows:size cols:size kind:code {_RAMP}",
        None,
        (C,),
    ),
    "segment_activate_dots": Kernel(
        "norm",
        f"dy:{_SEGMENTS} x:{_SEGMENTS} scale:{_STATISTIC} shift:{_STATISTIC} mean:{_STATISTIC} "
        f"sum_dy:{_STATISTIC} sum_dyx:{_STATISTIC} parts:size rows:size cols:size kind:code "
        f"{_RAMP}",
        None,
        (C,),
    ),
    "norm_vectors": Kernel(
        "norm",
        "mean:real(parts*cols) m2:real(parts*cols) weight:real(cols) bias:real(cols) "
        "running_mean:real?(cols) running_var:real?(cols) vectors:real(4*parts*cols) parts:size "
        "rows:size cols:size groups:size eps:double momentum:double",
        None,
        (C,),
    ),
    "norm_slopes": Kernel(
        "norm",
        "sum_dy:real(parts*cols) sum_dyx:real(parts*cols) weight:real(cols) "
        "vectors:real(4*parts*cols) dweight:real(cols) dbias:real(cols) parts:size rows:size "
        "cols:size groups:size",
        None,
        (C,),
    ),
    "segment_dx": Kernel(
        "norm",
        f"dy:{_SEGMENTS} x:{_SEGMENTS} a:{_STATISTIC} b:{_STATISTIC} c:{_STATISTIC} "
        f"out:{_SEGMENTS} parts:size rows:size cols:size",
        packs("parts", "rows", "cols"),
    ),
    "softmax_forward": Kernel(
        "softmax", f"x:{_ROWS} out:{_ROWS} rows:size cols:size log:code", rows("rows", "cols")
    ),
    "softmax_backward": Kernel(
        "softmax",
        f"dy:{_ROWS} y:{_ROWS} out:{_ROWS} rows:size cols:size log:code",
        rows("rows", "cols", held=4),
    ),
    "pair_loss": Kernel(
        "softmax",
        f"x:{_ROWS} target:acc(rows*cols) loss:acc(rows) dx:{_ROWS} rows:size cols:size "
        "scale:number kind:code delta:number",
        None,
        (PLAIN, C),
        passes=("pair_loss_slices", "relative_loss"),
    ),
    "pair_loss_slices": Kernel(
        "softmax",
        f"x:{_ROWS} target:acc(rows*cols) loss:acc(slices*rows) norm:acc?(slices*rows) dx:{_ROWS} "
        "rows:size cols:size slices:size scale:number kind:code delta:number",
        blocks("rows", "slices"),
        (CUDA,),
    ),
    "relative_loss": Kernel(
        "softmax",
        f"x:{_ROWS} target:acc(rows*cols) errors:acc(slices*rows) norms:acc(slices*rows) "
        f"loss:acc(rows) dx:{_ROWS} rows:size cols:size slices:size scale:number delta:number",
        blocks("rows", "slices"),
        (CUDA,),
    ),
    "softmax_cross_entropy": Kernel(
        "loss",
        "logits:real(rows*classes) labels:int64(rows) loss:acc(rows) dlogits:real(rows*classes) "
        "hit:uint8(rows) rows:size classes:size scale:number smoothing:number",
        rows("rows", "classes"),
        indexes="classes",
    ),
    "padded_cross_entropy": Kernel(
        "loss",
        "logits:view labels:int64(rows) loss:acc(rows) dlogits:view hit:uint8(rows) rows:size "
        "classes:size scale:number smoothing:number stride:size",
        rows("rows", "classes"),
        (PLAIN, CUDA),
        indexes="classes",
    ),
    "narrow_cross_entropy": Kernel(
        "loss",
        "logits:real(rows*classes) labels:int64(rows) loss:acc(rows) dlogits:real(rows*classes) "
        "hit:uint8(rows) rows:size classes:size scale:number smoothing:number",
        each("rows"),
        (PLAIN, CUDA),
        indexes="classes",
    ),
    "softmax_cross_entropy_shares": Kernel(
        "loss",
        "logits:real(rows*classes) shares:acc(rows*classes) loss:acc(rows) "
        "dlogits:real(rows*classes) hit:uint8(rows) rows:size classes:size scale:number "
        "smoothing:number",
        rows("rows", "classes"),
    ),
    **SEQUENCES,
    "gemm": Kernel(
        "gemm",
        "a:view a0:size a1:size b:view b0:size b1:size out:view c0:size c1:size bias:real?(cols) "
        "rows:size cols:size k:size relu:code accumulate:code",
        None,
        (C,),
    ),
    "gemm_affine": Kernel(
        "gemm",
        "a:real(rows*k) b:real(k*cols) scale:real(cols) shift:real(cols) addend:real?(rows*cols) "
        "out:real(rows*cols) rows:size cols:size k:size relu:code",
        None,
        (C,),
    ),
    "assign": Kernel("pointwise", "out:real(n) x:real?(n) n:size", None, (C,)),
    "dense_passes": Kernel(
        "dense_passes",
        "values:real(length) gradients:real(length) layers:int64(5*depth) ramps:float64(3*depth) "
        "x:real(rows*inputs) path_weights:float64?(inputs*outputs) path_bias:float64?(outputs) "
        "offsets:real?(rows*outputs) labels:int64?(rows) hits:uint8?(rows) "
        "targets:real?(rows*outputs) weights:real?(outputs) losses:real(rows*parts) length:size "
        "depth:size rows:size inputs:size outputs:size parts:size kind:code scale:double "
        "option:double present:double",
        None,
        (C,),
    ),
    "gemm_each": Kernel(
        "gemm",
        "a:view a0:size a1:size a2:size b:view b0:size b1:size b2:size out:view c0:size c1:size "
        "c2:size count:size rows:size cols:size k:size sign:code",
        None,
        (C,),
    ),
    **CONVOLUTIONS,
    "int8_dense": Kernel("int8", _INT8_DENSE, None, (PLAIN, C)),
    "int8_conv": Kernel("int8", _INT8_CONV, None, (PLAIN, C)),
    **AUGMENT,
    **OPTIM,
    **SEGMENTS,
    "int8_pack": Kernel(
        "compress",
        "x:float32(n) scales:float32(blocks) q:uint8(n) n:size block:size blocks:size seed:size",
        blocks("blocks"),
    ),
    "int8_unpack": Kernel(
        "compress",
        "scales:float32(blocks) q:uint8(n) y:float32(n) n:size block:size blocks:size sign:code",
        each("n"),
    ),
    "sign_pack": Kernel(
        "compress",
        "x:float32(n) scales:float32(blocks) bits:uint8(bytes) n:size block:size blocks:size "
        "bytes:size",
        warps("blocks"),
    ),
    "sign_unpack": Kernel(
        "compress",
        "scales:float32(blocks) bits:uint8(bytes) y:float32(n) n:size block:size blocks:size "
        "bytes:size sign:code",
        each("n"),
    ),
    "add_and_keep": Kernel("compress", "values:float32(n) residual:float32(n) n:size", each("n")),
    "topk": Kernel(
        "compress",
        "x:float32(n) index:int32(k) value:float32(k) n:size k:size",
        None,
        (PLAIN, C),
    ),
    "topk_feedback": Kernel(
        "compress",
        "x:float32(n) residual:float32(n) hint:uint32(1) index:int32(k) value:float32(k) n:size "
        "k:size",
        None,
        (PLAIN, C),
    ),
    "topk_pack": Kernel(
        "compress",
        "index:int32(k) value:float32(k) packet:uint16(2*room) k:size room:size",
        None,
        (PLAIN, C),
    ),
    "topk_unpack": Kernel(
        "compress",
        "packet:uint16(2*room) y:float32(n) finite:uint8(1) room:size n:size sign:code",
        None,
        (PLAIN, C),
    ),
    "half_pack": Kernel("compress", "x:float32(n) out:uint16(n) n:size bfloat16:code", each("n")),
    "half_unpack": Kernel(
        "compress", "x:uint16(n) y:float32(n) n:size bfloat16:code sign:code", each("n")
    ),
    "zero_nonfinite": Kernel("compress", "x:float32(n) n:size", each("n"), (PLAIN, CUDA)),
    "orthonormalize": Kernel(
        "compress", "x:float32(rows*cols) rows:size cols:size", blocks(), (PLAIN, CUDA)
    ),
    "topk_count": Kernel(
        "compress", "x:float32(n) counts:int64(bins) n:size bins:size", each("n"), (CUDA,)
    ),
    "topk_select": Kernel(
        "compress",
        "x:float32(n) index:int64(room) found:int64(1) n:size room:size least:size",
        each("n"),
        (CUDA,),
    ),
    "scatter_add": Kernel(
        "compress",
        "index:int64(count) value:float32(count) y:float32(n) count:size n:size sign:code",
        each("count"),
        (CUDA,),
    ),
}
