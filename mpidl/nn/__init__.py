"""mpidl's own layers, losses and models, over one flat parameter buffer.

Concepts and the modules that own them:

* Sparse gradients of embedding tables; which runs keep them: `rows.py`;
  `mpidl/train/optimization/tables.py`.
"""

from typing import TYPE_CHECKING

from mpidl.base.registry import export_lazily
from mpidl.nn.layer import Backward, Layer, Runtime
from mpidl.nn.losses import LOSSES, Loss, LossResult
from mpidl.nn.model import Forward, GradientsReady, Model, ModelBackward
from mpidl.nn.parameters import FlatParameters, ParameterShard, Storage, WholeStorage
from mpidl.nn.specs import ParameterSpec

if TYPE_CHECKING:
    from mpidl.nn.layers.activation import Activation, Clip, Dropout, ReLU, Softmax
    from mpidl.nn.layers.attention import SelfAttention
    from mpidl.nn.layers.constant import Affine, Constant, Coordinates
    from mpidl.nn.layers.containers import (
        Concat,
        Identity,
        PerField,
        Recompute,
        Residual,
        Sequential,
    )
    from mpidl.nn.layers.conv import (
        AvgPool2D,
        Conv1D,
        Conv2D,
        Conv3D,
        ConvTranspose2D,
        GlobalAvgPool,
        MaxPool2D,
        MaxPoolND,
    )
    from mpidl.nn.layers.dense import Dense
    from mpidl.nn.layers.embedding import ClassToken, Embedding, PositionalEmbedding
    from mpidl.nn.layers.experts import MixtureOfExperts
    from mpidl.nn.layers.graph import LayerGraph, Node
    from mpidl.nn.layers.norm import BatchNorm, GroupNorm, LayerNorm, RMSNorm
    from mpidl.nn.layers.recurrent import GRU, LSTM
    from mpidl.nn.layers.reshape import AlongAxis, Flatten, Permute, Pick, Reshape
    from mpidl.nn.layers.spectral import SpectralConv
    from mpidl.nn.losses.builtin import (
        BCEWithLogitsLoss,
        CrossEntropy,
        H1Loss,
        HuberLoss,
        MAELoss,
        MSELoss,
        RelativeL2Loss,
    )
    from mpidl.nn.pytorch import from_torch, to_torch
    from mpidl.nn.unroll import FrameLoss, Unrolled

__all__ = [
    "GRU",
    "LOSSES",
    "LSTM",
    "Activation",
    "Affine",
    "AlongAxis",
    "AvgPool2D",
    "BCEWithLogitsLoss",
    "Backward",
    "BatchNorm",
    "ClassToken",
    "Clip",
    "Concat",
    "Constant",
    "Conv1D",
    "Conv2D",
    "Conv3D",
    "ConvTranspose2D",
    "Coordinates",
    "CrossEntropy",
    "Dense",
    "Dropout",
    "Embedding",
    "FlatParameters",
    "Flatten",
    "Forward",
    "FrameLoss",
    "GlobalAvgPool",
    "GradientsReady",
    "GroupNorm",
    "H1Loss",
    "HuberLoss",
    "Identity",
    "Layer",
    "LayerGraph",
    "LayerNorm",
    "Loss",
    "LossResult",
    "MAELoss",
    "MSELoss",
    "MaxPool2D",
    "MaxPoolND",
    "MixtureOfExperts",
    "Model",
    "ModelBackward",
    "Node",
    "ParameterShard",
    "ParameterSpec",
    "PerField",
    "Permute",
    "Pick",
    "PositionalEmbedding",
    "RMSNorm",
    "ReLU",
    "Recompute",
    "RelativeL2Loss",
    "Reshape",
    "Residual",
    "Runtime",
    "SelfAttention",
    "Sequential",
    "Softmax",
    "SpectralConv",
    "Storage",
    "Unrolled",
    "WholeStorage",
    "from_torch",
    "to_torch",
]

export_lazily(
    __name__,
    "mpidl.nn.layers.activation:Activation Clip Dropout ReLU Softmax",
    "mpidl.nn.layers.attention:SelfAttention",
    "mpidl.nn.layers.constant:Affine Constant Coordinates",
    "mpidl.nn.layers.containers:Concat Identity PerField Recompute Residual Sequential",
    "mpidl.nn.layers.conv:AvgPool2D Conv1D Conv2D Conv3D ConvTranspose2D GlobalAvgPool MaxPool2D",
    "mpidl.nn.layers.conv:MaxPoolND",
    "mpidl.nn.layers.dense:Dense",
    "mpidl.nn.layers.embedding:ClassToken Embedding PositionalEmbedding",
    "mpidl.nn.layers.experts:MixtureOfExperts",
    "mpidl.nn.layers.graph:LayerGraph Node",
    "mpidl.nn.layers.norm:BatchNorm GroupNorm LayerNorm RMSNorm",
    "mpidl.nn.layers.recurrent:GRU LSTM",
    "mpidl.nn.layers.reshape:AlongAxis Flatten Permute Pick Reshape",
    "mpidl.nn.layers.spectral:SpectralConv",
    "mpidl.nn.losses.builtin:BCEWithLogitsLoss CrossEntropy H1Loss HuberLoss",
    "mpidl.nn.losses.builtin:MAELoss MSELoss RelativeL2Loss",
    "mpidl.nn.pytorch:from_torch to_torch",
    "mpidl.nn.unroll:FrameLoss Unrolled",
)
