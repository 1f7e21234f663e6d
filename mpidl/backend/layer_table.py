"""Kernel table entries for convolution, pooling, normalization and sequence layers."""

from __future__ import annotations

from mpidl.backend.signature import (
    CUDA,
    PLAIN,
    C,
    Kernel,
    blocks,
    columns,
    each,
    groups,
    packs,
    strips,
    tiles,
    warps,
)

_IMAGE = "real(g.n*g.d*g.h*g.w*g.channels)"
_COLUMN = "real(g.n*g.od*g.oh*g.ow*g.kd*g.kh*g.kw*g.c)"
_OUTPUTS = "g.n*g.od*g.oh*g.ow*g.outputs"
_PIXELS = f"real({_OUTPUTS})"
_TAPS = "real(g.kd*g.kh*g.kw*g.c*g.outputs)"
_TILE = (("COLS", "width"), ("WHOLE", "packed"), ("EXACT", "exact"))
_SLABS = "g:conv_geometry tile_h:size tile_w:size slab:size slabs:size parts:size"
_FLASH = (("HEAD", "g.dim"), ("EXACT", "exact"))
_POOL_IN = "real(g.n*g.h*g.w*g.c)"
_POOL_OUT = "real(g.n*g.oh*g.ow*g.c)"


def _pooling(family: str, signature: str) -> Kernel:
    """Return the entry of a 2-D max pooling kernel, which a GPU runs as `max_pool`."""
    general = "max_pool_backward" if signature.startswith("dy") else "max_pool"
    return Kernel(family, signature, None, (PLAIN, C), passes=(general,))


CONVOLUTIONS: dict[str, Kernel] = {
    "im2col": Kernel(
        "im2col",
        f"x:{_IMAGE} columns:{_COLUMN} g:conv_geometry",
        packs("g.n", "g.od", "g.oh", "g.ow", "g.c"),
    ),
    "col2im": Kernel(
        "im2col",
        f"columns:{_COLUMN} out:{_IMAGE} g:conv_geometry",
        packs("g.n", "g.d", "g.h", "g.w", "g.c"),
    ),
    "conv_forward": Kernel(
        "conv",
        f"x:{_IMAGE} w:{_TAPS} b:acc?(g.outputs) out:{_PIXELS} parts:acc?(splits*{_OUTPUTS}) "
        "g:conv_geometry splits:size blocks:size width:code packed:code exact:code relu:code",
        tiles("blocks"),
        (CUDA,),
        constants=_TILE,
    ),
    "conv_input_gradient": Kernel(
        "conv_gradients",
        f"dy:{_PIXELS} w:{_TAPS} out:{_IMAGE} parts:acc?(splits*g.n*g.d*g.h*g.w*g.channels) "
        "g:conv_geometry splits:size blocks:size width:code packed:code exact:code",
        tiles("blocks"),
        (CUDA,),
        constants=_TILE,
    ),
    "conv_weight_gradient": Kernel(
        "conv_gradients",
        f"x:{_IMAGE} dy:{_PIXELS} out:acc(splits*g.kd*g.kh*g.kw*g.c*g.outputs) "
        "g:conv_geometry splits:size blocks:size width:code packed:code exact:code",
        tiles("blocks"),
        (CUDA,),
        constants=_TILE,
    ),
    "grouped_forward": Kernel(
        "grouped",
        f"x:{_IMAGE} w:{_TAPS} b:acc?(g.outputs) out:{_PIXELS} {_SLABS} relu:code",
        blocks("slabs", "parts"),
        (CUDA,),
        constants=(("GROUP", "g.c"),),
    ),
    "grouped_input_gradient": Kernel(
        "grouped",
        f"dy:{_PIXELS} w:{_TAPS} out:{_IMAGE} {_SLABS}",
        blocks("slabs", "parts"),
        (CUDA,),
        constants=(("GROUP", "g.c"),),
    ),
    "grouped_weight_gradient": Kernel(
        "grouped",
        f"x:{_IMAGE} dy:{_PIXELS} out:acc(parts*g.kd*g.kh*g.kw*g.c*g.outputs) {_SLABS}",
        blocks("slabs", "parts", "g.kd"),
        (CUDA,),
        constants=(("GROUP", "g.c"),),
    ),
    "conv_sum": Kernel(
        "conv_sum",
        "parts:acc(splits*n) b:acc?(cols) out:real(n) n:size cols:size splits:size relu:code",
        each("n"),
        (CUDA,),
    ),
    "convolve": Kernel(
        "convolution",
        f"x:{_IMAGE} w:{_TAPS} b:real?(g.outputs) out:{_PIXELS} g:conv_geometry relu:code",
        None,
        (C,),
    ),
    "convolve_input_gradient": Kernel(
        "convolution", f"dy:{_PIXELS} w:{_TAPS} out:{_IMAGE} g:conv_geometry", None, (C,)
    ),
    "convolve_weight_gradient": Kernel(
        "convolution",
        f"x:{_IMAGE} dy:{_PIXELS} dw:{_TAPS} db:real?(g.outputs) g:conv_geometry",
        None,
        (C,),
    ),
    "maxpool_nd_forward": Kernel(
        "pooling", f"x:{_IMAGE} out:{_PIXELS} g:conv_geometry", None, (C,)
    ),
    "maxpool_nd_backward": Kernel(
        "pooling", f"dy:{_PIXELS} x:{_IMAGE} y:{_PIXELS} out:{_IMAGE} g:conv_geometry", None, (C,)
    ),
    "maxpool2d_forward": _pooling("pool2d", f"x:{_POOL_IN} out:{_POOL_OUT} g:pool_geometry"),
    "maxpool2d_backward": _pooling(
        "pool2d",
        f"dy:{_POOL_OUT} x:{_POOL_IN} y:{_POOL_OUT} out:{_POOL_IN} g:pool_geometry relu:code",
    ),
    "maxpool_forward": _pooling(
        "pooling", f"x:{_POOL_IN} out:{_POOL_OUT} place:int64(g.n*g.oh*g.ow*g.c) g:pool_geometry"
    ),
    "maxpool_backward": _pooling(
        "pooling", f"dy:{_POOL_OUT} place:int64(g.n*g.oh*g.ow*g.c) out:{_POOL_IN} g:pool_geometry"
    ),
    "max_pool": Kernel(
        "pooling",
        f"x:{_IMAGE} out:{_PIXELS} argmax:int64?({_OUTPUTS}) g:conv_geometry",
        packs("g.n", "g.od", "g.oh", "g.ow", "g.channels"),
        (PLAIN, CUDA),
    ),
    "max_pool_backward": Kernel(
        "pooling",
        f"dy:{_PIXELS} x:real?(g.n*g.d*g.h*g.w*g.channels) y:real?({_OUTPUTS}) "
        f"argmax:int64?({_OUTPUTS}) out:{_IMAGE} g:conv_geometry relu:code",
        packs("g.n", "g.d", "g.h", "g.w", "g.channels"),
        (PLAIN, CUDA),
    ),
    "avgpool_forward": Kernel(
        "pooling",
        f"x:{_POOL_IN} out:{_POOL_OUT} g:pool_geometry",
        packs("g.n", "g.oh", "g.ow", "g.c"),
    ),
    "avgpool_backward": Kernel(
        "pooling",
        f"dy:{_POOL_OUT} out:{_POOL_IN} g:pool_geometry",
        packs("g.n", "g.h", "g.w", "g.c"),
    ),
    "pixel_mean": Kernel(
        "pooling",
        "x:real(n*pixels*c) out:real(n*c) n:size pixels:size c:size",
        each("n", "c"),
    ),
    "pixel_mean_back": Kernel(
        "pooling",
        "dy:real(n*c) out:real(n*pixels*c) n:size pixels:size c:size",
        packs("n", "pixels", "c"),
    ),
}


_INPUT = "real(parts*rows*cols)"
_STRIPS = "acc(strips*parts*cols)"
_PER_PART = "acc(parts*cols)"
_RELU_LINE = "scale:acc?(parts*cols) shift:acc?(parts*cols)"  # the ReLU mask is x scale + shift > 0
_VECTOR = "real(cols)"
_SUMS = "real?(strips*cols)"
_PARAMETERS = f"weight:{_VECTOR} bias:{_VECTOR}"
_GROUPS = "count:size samples:size cols:size groups:size rows:size strips:size"

SEGMENTS: dict[str, Kernel] = {
    "strip_moments": Kernel(
        "segments",
        f"x:{_INPUT} mean:{_STRIPS} m2:{_STRIPS} parts:size rows:size cols:size strips:size",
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
        f"dy:{_INPUT} x:{_INPUT} y:real?(parts*rows*cols) mean:acc(parts*cols) sum_dy:{_STRIPS} "
        f"sum_dyx:{_STRIPS} parts:size rows:size cols:size strips:size",
        strips("cols", "strips", "parts"),
        (CUDA,),
    ),
    "batch_norm_scale": Kernel(
        "segments",
        f"weight:{_VECTOR} bias:{_VECTOR} running_mean:{_VECTOR} running_var:{_VECTOR} "
        f"means:{_SUMS} squares:{_SUMS} sums:float64? kept:float64(4*cols) scale:{_VECTOR} "
        f"shift:{_VECTOR} center:{_VECTOR} rows:size cols:size strips:size momentum:double "
        "eps:double",
        columns("cols"),
        (CUDA,),
    ),
    "batch_norm_dots": Kernel(
        "segments",
        f"dy:{_INPUT} x:{_INPUT} {_RELU_LINE} center:{_PER_PART} sum_dy:{_STRIPS} "
        f"sum_dyx:{_STRIPS} parts:size rows:size cols:size strips:size",
        strips("cols", "strips", "parts"),
        (CUDA,),
    ),
    "batch_norm_slopes": Kernel(
        "segments",
        f"dweight:{_VECTOR} dbias:{_VECTOR} strip_dy:{_SUMS} strip_dyx:{_SUMS} "
        "sums:float64?(2*cols) kept:float64(4*cols) a:real?(cols) b:real?(cols) c:real?(cols) "
        "cols:size strips:size",
        columns("cols"),
        (CUDA,),
    ),
    "batch_norm_dx": Kernel(
        "segments",
        f"dy:{_INPUT} x:{_INPUT} {_RELU_LINE} a:{_PER_PART} b:{_PER_PART} c:{_PER_PART} "
        f"out:{_INPUT} parts:size rows:size cols:size",
        packs("parts", "rows", "cols"),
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


_HEADS = "g:attention_geometry scale:number causal:code"
_QUERIES = "real(g.n*g.tq*g.heads*g.dim)"
_LSE = "acc(g.n*g.heads*g.tq)"
_ATTENTION = f"dout:{_QUERIES} q:view k:view v:view out:{_QUERIES} lse:{_LSE}"
_PARTS = (
    "found:acc(parts*tokens*heads*dim) tops:acc(parts*tokens*heads*2) "
    "table:int64(rows*columns) owner:int64(tokens) visible:int64(tokens) tokens:size "
    "slots:size heads:size dim:size rows:size columns:size block:size parts:size"
)
_BYTES = (
    "keys:int8(slots*heads*dim) key_steps:float32(slots*heads) values:int8(slots*heads*dim) "
    "value_steps:float32(slots*heads)"
)
_CELLS = "real(rows*units)"
_STEPS = "steps*rows*units"
_STATES = "real(states*rows*units)"  # one state more than steps
_SEQUENCE = "steps:size states:size rows:size units:size"
_GRU = f"x_gates:real(3*{_STEPS}) h_gates:real(3*{_STEPS}) w:real(3*units*units)"

SEQUENCES: dict[str, Kernel] = {
    "embedding_forward": Kernel(
        "embedding",
        "table:real ids:int64(count) out:real(count*width) count:size width:size",
        each("count", "width"),
        indexes="table",
    ),
    "embedding_backward": Kernel(
        "embedding",
        "dy:real(count*width) ids:int64(count) dtable:acc count:size width:size",
        None,
        (PLAIN, C),
        passes=("embedding_sums",),
    ),
    "embedding_sums": Kernel(
        "embedding",
        "dy:real(count*width) ids:int64(count) dtable:acc count:size width:size buckets:size",
        groups("buckets", "width", items=256),
        (CUDA,),
        indexes="dtable",
    ),
    "attention_forward": Kernel(
        "attention",
        f"q:view k:view v:view out:{_QUERIES} lse:{_LSE} {_HEADS}",
        groups("g.n", "g.heads", "g.tq"),
    ),
    "cached_attention": Kernel(
        "attention",
        "q:real(tokens*heads*dim) keys:real(slots*heads*dim) values:real(slots*heads*dim) "
        "out:real(tokens*heads*dim) table:int64(rows*columns) owner:int64(tokens) "
        "visible:int64(tokens) tokens:size slots:size heads:size dim:size rows:size columns:size "
        "block:size scale:number",
        None,
        (PLAIN, C),
        passes=("cached_parts", "cached_join"),
    ),
    "cached_parts": Kernel(
        "cache",
        "q:real(tokens*heads*dim) keys:real(slots*heads*dim) values:real(slots*heads*dim) "
        f"{_PARTS} scale:number",
        groups("parts", "tokens", "heads", items=1),
        (CUDA,),
    ),
    "cached_parts_int8": Kernel(
        "cache",
        f"q:real(tokens*heads*dim) {_BYTES} {_PARTS} scale:number",
        groups("parts", "tokens", "heads", items=1),
        (CUDA,),
    ),
    "cached_join": Kernel(
        "cache",
        "found:acc(parts*tokens*heads*dim) tops:acc(parts*tokens*heads*2) "
        "out:real(tokens*heads*dim) visible:int64(tokens) tokens:size heads:size dim:size "
        "parts:size",
        warps("tokens", "heads"),
        (CUDA,),
    ),
    "cached_attention_int8": Kernel(
        "attention",
        f"q:real(tokens*heads*dim) {_BYTES} out:real(tokens*heads*dim) table:int64(rows*columns) "
        "owner:int64(tokens) visible:int64(tokens) tokens:size slots:size heads:size dim:size "
        "rows:size columns:size block:size scale:number",
        None,
        (PLAIN, C),
        passes=("cached_parts_int8", "cached_join"),
    ),
    "cache_int8": Kernel(
        "cache",
        f"x:real(tokens*3*heads*dim) at:int64(tokens) {_BYTES} tokens:size slots:size heads:size "
        "dim:size",
        warps("tokens", "heads"),
    ),
    "attention_flash": Kernel(
        "flash",
        f"q:view k:view v:view out:{_QUERIES} lse:{_LSE} {_HEADS} exact:code warps:code",
        groups("g.n", "g.heads", "g.tq", items=128),
        (CUDA,),
        constants=(*_FLASH, ("WARPS", "warps")),
    ),
    "attention_flash_q": Kernel(
        "flash_backward",
        f"{_ATTENTION} along:{_LSE} dq:view {_HEADS} exact:code",
        groups("g.n", "g.heads", "g.tq", items=128),
        (CUDA,),
        constants=_FLASH,
    ),
    "attention_flash_kv": Kernel(
        "flash_backward",
        f"dout:{_QUERIES} q:view k:view v:view lse:{_LSE} along:{_LSE} dk:view dv:view {_HEADS} "
        "exact:code",
        groups("g.n", "g.heads", "g.tk", items=128),
        (CUDA,),
        constants=_FLASH,
    ),
    "attention_backward": Kernel(
        "attention",
        f"{_ATTENTION} dq:view dk:view dv:view {_HEADS}",
        None,
        (PLAIN, C),
        passes=("attention_backward_q", "attention_backward_kv"),
    ),
    "attention_backward_q": Kernel(
        "attention", f"{_ATTENTION} dq:view {_HEADS}", groups("g.n", "g.heads", "g.tq"), (CUDA,)
    ),
    "attention_backward_kv": Kernel(
        "attention",
        f"{_ATTENTION} dk:view dv:view {_HEADS}",
        groups("g.n", "g.heads", "g.tk"),
        (CUDA,),
    ),
    "cache_rows": Kernel(
        "cache",
        "x:real(tokens*3*heads*dim) at:int64(tokens) keys:real(slots*heads*dim) "
        "values:real(slots*heads*dim) tokens:size slots:size heads:size dim:size",
        each("tokens", "heads", "dim"),
        (CUDA,),
    ),
    "draw_tokens": Kernel(
        "sampling",
        "logits:real(rows*cols) how:int64(rows*5) out:int64(rows) rows:size cols:size",
        blocks("rows"),
        (CUDA,),
    ),
    "lstm_forward": Kernel(
        "recurrent",
        f"gates:real(4*rows*units) c_before:acc(rows*units) c:acc(rows*units) h:{_CELLS} "
        "rows:size units:size",
        each("rows", "units"),
    ),
    "lstm_backward": Kernel(
        "recurrent",
        f"gates:real(4*rows*units) c_before:acc(rows*units) c:acc(rows*units) dh:{_CELLS} "
        "dc:acc(rows*units) rows:size units:size",
        each("rows", "units"),
    ),
    "gru_forward": Kernel(
        "recurrent",
        f"x_gates:real(3*rows*units) h_gates:real(3*rows*units) h_before:{_CELLS} h:{_CELLS} "
        "rows:size units:size",
        each("rows", "units"),
    ),
    "gru_backward": Kernel(
        "recurrent",
        f"x_gates:real(3*rows*units) h_gates:real(3*rows*units) h_before:{_CELLS} dh:{_CELLS} "
        "rows:size units:size",
        each("rows", "units"),
    ),
    "lstm_sequence": Kernel(
        "recurrent",
        f"gates:real(4*{_STEPS}) w:real(4*units*units) h:{_STATES} c:{_STATES} {_SEQUENCE}",
        None,
        (C,),
    ),
    "lstm_sequence_backward": Kernel(
        "recurrent",
        f"gates:real(4*{_STEPS}) w:real(4*units*units) c:{_STATES} dh:real({_STEPS}) dc:{_CELLS} "
        f"{_SEQUENCE}",
        None,
        (C,),
    ),
    "gru_sequence": Kernel(
        "recurrent", f"{_GRU} bias:real?(3*units) h:{_STATES} {_SEQUENCE}", None, (C,)
    ),
    "gru_sequence_backward": Kernel(
        "recurrent", f"{_GRU} h:{_STATES} dh:real({_STEPS}) {_SEQUENCE}", None, (C,)
    ),
}
