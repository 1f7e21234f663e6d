"""Maps names from PyTorch, Lightning, Keras and Hugging Face Trainer to mpidl's settings.

The names produce "did you mean" hints and are not accepted as aliases, because many differ in
meaning: `batch_size` is usually per device, and `warmup_steps` has another unit.
"""

from __future__ import annotations

from collections.abc import Collection

# Setting or section -> its other names. "section.name" applies only in that section.
SETTINGS = {
    "data": "dataset datasets datamodule dataloader",
    "data.train": "train_dataset train_data train_file train_dataloaders data_dir data.path",
    "data.validation": "val valid val_data val_dataset val_dataloaders validation_data "
    "validation_file validation_split eval_dataset",
    "data.test": "test_data test_dataset test_file",
    "data.feature": "features inputs data.input data.x",
    "data.label": "labels label_names target targets data.y",
    "data.log": "log_transform log_scale log1p logarithm",
    "data.balance": "oversample class_balance weighted_sampler",
    "data.epoch_samples": "steps_per_epoch limit_train_batches",
    "data.workers": "workers num_workers dataloader_num_workers",
    "data.collate": "collate_fn data_collator",
    "data.shuffle": "shuffle",
    "data.drop_last": "drop_last dataloader_drop_last drop_remainder",
    "augment": "augmentation augmentations transform transforms",
    "model": "network net",
    "model.name": "arch architecture model_name model.type",
    "model.weights": "pretrained from_pretrained model_name_or_path pretrained_model_name_or_path",
    "model.frozen": "freeze freeze_layers trainable",
    "model.recompute": "gradient_checkpointing activation_checkpointing",
    "model.depth": "num_layers n_layer n_layers num_hidden_layers model.layers",
    "model.width": "hidden_size d_model n_embd embed_dim",
    "model.hidden": "hidden_size hidden_sizes hidden_layer_sizes hidden_units",
    "model.units": "hidden_size",
    "model.heads": "num_heads n_head nhead num_attention_heads",
    "model.context": "block_size max_seq_length max_position_embeddings n_positions",
    "model.synchronized": "sync_batchnorm",
    "task.best": "monitor metric_for_best_model",
    "task.maximize": "greater_is_better",
    "loss": "criterion loss_fn loss_function",
    "loss.class_weights": "class_weight loss.weight",
    "loss.label_smoothing": "label_smoothing_factor",
    "optim": "optimizer optimizers optimization",
    "optim.name": "optimizer optim optim.type",
    "optim.lr": "lr learning_rate base_lr max_lr",
    "optim.schedule": "scheduler lr_scheduler lr_scheduler_type lr_schedule",
    "optim.warmup_epochs": "warmup warmup_ratio",
    "optim.warmup_steps": "warmup_steps num_warmup_steps warmup_iters",
    "optim.floor": "min_lr eta_min",
    "optim.milestones": "step_size",
    "optim.clip_norm": "max_grad_norm max_norm gradient_clip_val gradient_clipping grad_clip "
    "clip_grad_norm clipnorm global_clipnorm",
    "optim.weight_decay": "weight_decay wd",
    "optim.momentum": "momentum",
    "optim.beta1": "betas beta_1 adam_beta1",
    "optim.beta2": "beta_2 adam_beta2",
    "optim.eps": "adam_epsilon optim.epsilon",
    "optim.groups": "param_groups",
    "optim.ema": "use_ema ema_decay ema_momentum",
    "train": "trainer training training_args",
    "train.epochs": "epochs num_epochs n_epochs max_epochs num_train_epochs",
    "train.max_steps": "max_steps",
    "train.steps": "max_iters num_steps total_steps num_training_steps",
    "train.global_batch": "batch batch_size global_batch_size train_batch_size "
    "per_device_train_batch_size",
    "train.micro_batches": "gradient_accumulation gradient_accumulation_steps "
    "accumulate_grad_batches accumulation_steps grad_accum micro_batch_size",
    "train.precision": "amp use_amp autocast mixed_precision fp16 bf16 dtype torch_dtype",
    "train.patience": "early_stopping early_stopping_patience",
    "train.validate_epochs": "check_val_every_n_epoch validation_freq every_n_epochs",
    "train.validate_every": "eval_steps eval_every eval_interval val_check_interval",
    "train.seed": "seed random_seed random_state manual_seed",
    "train.output": "output_dir out_dir default_root_dir log_dir save_dir checkpoint_dir dirpath",
    "train.log_every": "logging_steps log_every_n_steps log_interval",
    "train.callbacks": "report_to logger",
    "train.trace": "profiler",
    "sync": "distributed",
    "sync.strategy": "strategy ddp fsdp deepspeed sync.name",
    "sync.stage": "zero_stage sharding_strategy",
    "sync.bucket_mib": "bucket_cap_mb ddp_bucket_cap_mb",
    "sync.watchdog": "ddp_timeout sync.timeout",
    "parallel.data": "dp data_parallel data_parallel_size",
    "parallel.tensor": "tp tp_size tensor_parallel tensor_parallel_size",
    "parallel.pipeline": "pp pipeline_parallel pipeline_parallel_size",
    "parallel.sequence": "cp sp sequence_parallel context_parallel context_parallel_size "
    "parallel.context",
    "parallel.expert": "ep expert_parallel expert_parallel_size",
    "checkpoint": "checkpoints checkpointing",
    "checkpoint.every_steps": "save_steps save_freq save_every every_n_train_steps",
    "checkpoint.every_minutes": "train_time_interval",
    "checkpoint.keep": "save_total_limit save_top_k max_to_keep keep_last",
    "backend.name": "device accelerator use_cpu no_cuda",
    "backend.tf32": "tf32 allow_tf32",
    "backend.cudnn_benchmark": "benchmark cudnn",
    "backend.deterministic": "deterministic use_deterministic_algorithms",
}
# Shown with the hint if a value cannot simply be copied
DIFFERENCES = {
    "data.validation": "it names a dataset",
    "data.epoch_samples": "it counts samples, not steps",
    "model.frozen": "it lists the layers that are not trained",
    "optim.warmup_epochs": "it counts epochs and may be fractional",
    "optim.floor": "it is a fraction of optim.lr",
    "optim.milestones": "it lists epochs",
    "train.global_batch": "it counts the samples of a step over all ranks",
    "train.micro_batches": "it is the number of parts of the global batch, over all ranks",
    "train.precision": 'it is "float32", "bfloat16", "float16" or "float64"',
    "sync.strategy": 'DDP is "allreduce"; FSDP is "zero" with sync.stage = 3',
    "checkpoint.keep": "it keeps the latest checkpoints, in addition to the best",
}
# Setting -> value -> its other names
VALUES = {
    "sync.strategy": {
        "allreduce": "ddp ddp_spawn dp data_parallel horovod mirrored multi_worker_mirrored",
        "zero": "fsdp fsdp2 full_shard shard_grad_op deepspeed deepspeed_stage_1 deepspeed_stage_2 "
        "deepspeed_stage_3 zero1 zero2 zero3",
        "parameter_server": "ps",
    },
    "train.precision": {
        "float32": "32 32-true fp32 no",
        "float64": "64 64-true fp64 double",
        "float16": "16 16-mixed fp16 half mixed_float16",
        "bfloat16": "bf16 bf16-mixed mixed_bfloat16",
    },
    "optim.name": {"adamw": "adamw_torch adamw_torch_fused", "sgd": "momentum nesterov"},
    "optim.schedule": {
        "cosine": "CosineAnnealingLR CosineDecay cosine_with_min_lr",
        "step": "StepLR MultiStepLR PiecewiseConstantDecay",
        "plateau": "ReduceLROnPlateau",
        "one_cycle": "OneCycleLR 1cycle",
        "constant": "none constant_with_warmup",
    },
    "loss.name": {
        "cross_entropy": "ce CrossEntropyLoss categorical categorical_crossentropy "
        "sparse_categorical_crossentropy",
        "bce": "BCEWithLogitsLoss binary_crossentropy",
        "mse": "MSELoss mean_squared_error l2",
        "mae": "L1Loss mean_absolute_error l1",
        "huber": "HuberLoss SmoothL1Loss",
    },
    "task.name": {
        "classification": "categorical multiclass binary",
        "language_model": "lm clm causal_lm text-generation",
    },
    "backend.name": {"gpu": "cuda", "numpy": "cpu"},
}
_VALUE_NOTES = {"zero": "FSDP is sync.stage = 3"}
_SECTIONS = {name.partition(".")[0] for name in SETTINGS}


def _is_listed(name: str, names: str) -> bool:
    """Return whether `name` is among `names`, ignoring case, hyphens and underscores."""
    ignored = str.maketrans("", "", "-_")
    return name.lower().translate(ignored) in names.lower().translate(ignored).split()


def find_setting(key: str, section: str = "", known: Collection[str] = ()) -> str:
    """Return the setting or section that an unknown key stands for, or "".

    Args:
        section: The section in which the key was written; "" for the top level.
        known: The valid keys of that section. Those of [model] depend on the chosen model.
    """
    if section and section not in _SECTIONS:
        return ""
    for setting, names in SETTINGS.items():
        parent, _, name = setting.rpartition(".")
        if section and (not parent or (parent == section == "model" and name not in known)):
            continue
        if _is_listed(key, names) or _is_listed(f"{section}.{key}", names):
            return setting
    return ""


def setting_hint(setting: str, spelling: str = "") -> str:
    """Return a hint that suggests `setting`, written as `spelling` if that is given."""
    difference = f" ({DIFFERENCES[setting]})" if setting in DIFFERENCES else ""
    return f"did you mean {spelling or repr(setting)}?{difference}"


def value_hint(setting: str, value: object, choices: Collection[str]) -> str:
    """Return a "did you mean" hint if an invalid value is a synonym of a valid choice, else ""."""
    for choice in choices:
        if _is_listed(str(value), f"{choice} {VALUES.get(setting, {}).get(choice, '')}"):
            note = f" ({_VALUE_NOTES[choice]})" if choice in _VALUE_NOTES else ""
            return f"did you mean {choice!r}?{note} choose one of {', '.join(choices)}"
    return ""
