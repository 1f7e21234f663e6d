"""The jobs of `make test-gpu`: shell scripts with the manual's commands.

A job's results are the losses in runs/*/metrics.jsonl and the arrays in *.result.npz.
"""

from dataclasses import dataclass

# Relative differences from the CPU
SINGLE = 2e-3  # float32
AMPLIFIED = 2e-2  # float32, after steps that amplify rounding errors
HALF = 1e-1  # 16 bits or compression, against float32
RANDOM = 0.6  # the last loss, if the random numbers differ
RACING = 0.3  # the last loss, relative to the largest, if timing decides the order of the steps


@dataclass(frozen=True)
class Job:
    """A script that must exit with 0.

    Attributes:
        tolerance: The largest difference from a run on the CPU; 0 if the script checks itself.
        needs: The optional packages that it imports.
        runs_emulated: False if it needs a driver, the real NCCL or sparse tensors, or is a test.
    """

    script: str
    tolerance: float = 0.0
    needs: tuple[str, ...] = ()
    runs_emulated: bool = True


PRELUDE = r"""set -ex
ln -s "$ROOT/examples" examples
mkdir data
train() {  # train RANKS NAME CONFIG [SETTING...]
    local settings=(train.output=runs/$2 train.max_steps=$STEPS train.log_every=1 "${@:4}")
    mpirun -n $1 ${MPIDL:-mpidl} train $3 --auto-resume "${settings[@]/#/--set=}"
}
digits() {
    python examples/digits/make_data.py d.npz
    mpidl shard d.npz --split 0.98,0.02 --stratify --out data/digits
}
cnn() {  # cnn RANKS NAME [SETTING...]
    train $1 $2 examples/digits/run.toml ${SMALL:+'model.channels=[4,4]' train.global_batch=8} \
        "${@:3}"
}
example() {  # example FOLDER NAME [SETTING...]
    train 1 $2 examples/$1/run.toml ${SMALL:+train.global_batch=2 'data.validation=""'} "${@:3}"
}
table() {
    python $PROGRAMS/table.py 3000 t.npz
    mpidl shard t.npz --split 0.9,0.1 --out data/t
    mpidl init data/t
}
half() {  # half DTYPE: the CPU's reference is float32
    if [ $MPIDL_BACKEND = gpu ]; then echo train.precision=$1; else echo train.precision=float32; fi
}
NCCL="python -m tests.gpu.real.with_nccl"
unit() {  # unit PATH...
    cd $ROOT  # in tests/unit, Python would take the folder torch for PyTorch
    local names='cupy or gpu or cuda or 16_bit or mixed_precision or passes or device'
    MPIDL_BACKEND=numpy python -m pytest -q -W ignore --tb=short --workers=0 -p no:cacheprovider \
        -m 'not slow' -k "($names) and not prove" "${@/#/tests/unit/}"
}
"""
DIGITS, TORCH = ("sklearn",), ("torch",)

MAIN_PATH = {
    "self-test": Job("mpidl doctor --gpu; mpirun -n 2 mpidl doctor --gpu", runs_emulated=False),
    "readme": Job("for n in 1 2 3; do mpirun -n $n python $PROGRAMS/readme.py; done", SINGLE),
    "table": Job(
        """table; train 1 a run.toml $([ $SMALL ] || echo train.max_steps=150)
        train 1 double run.toml train.precision=float64
        mpidl predict runs/a t.npz --out p.result.npz; mpidl export runs/a net.c""",
        SINGLE,
    ),
    "resume": Job(
        """table; train 1 whole run.toml train.max_steps=$((3 * STEPS))
        train 1 parts run.toml train.max_steps=$((STEPS + 1))
        train 1 parts run.toml train.max_steps=$((3 * STEPS))
        python $PROGRAMS/same_weights.py runs/whole runs/parts""",
        SINGLE,
    ),
    "ring": Job(
        """table; train 2 ring run.toml sync.algorithm=ring
        train 3 native run.toml sync.algorithm=native""",
        SINGLE,
    ),
    "fit": Job("python $PROGRAMS/table.py 3000 t.npz; python $PROGRAMS/fit.py", SINGLE),
    "plants": Job(
        """cp examples/routes/plants.csv .
        mpidl shard plants.csv --label species --split 0.8,0.2 --out data/plants
        mpidl init data/plants; train 2 a run.toml; mpidl predict runs/a plants.csv --out p.csv""",
        SINGLE,
    ),
    "module": Job(
        """table; cp $PROGRAMS/module.py .
        printf '[data]\\ntrain = "data/t/train"\\n[model]\\nname = "module.py:Net"\\n' >m.toml
        train 1 one m.toml; train 2 two m.toml; mpidl predict runs/two t.npz --out p.result.npz""",
        SINGLE,
        TORCH,
    ),
}
STRATEGIES = {
    "digits": Job(
        """digits; cnn 1 a; cnn 1 b; python $PROGRAMS/same_weights.py runs/a runs/b
        mpidl predict runs/a data/digits/test --out p.result.npz
        mpidl evaluate runs/a data/digits/test; mpidl export runs/a a.onnx""",
        AMPLIFIED,
        (*DIGITS, "onnx"),
    ),
    "precisions": Job(
        """digits; cnn 1 a $(half bfloat16); cnn 1 b $(half float16)
        cnn 1 c train.precision=float64""",
        HALF,
        DIGITS,
    ),
    "two-ranks": Job("digits; cnn 2 a; cnn 2 b sync.algorithm=ring", AMPLIFIED, DIGITS),
    "zero": Job(
        "digits; cnn 2 a sync.strategy=zero sync.stage=3; cnn 2 b parallel.tensor=2",
        AMPLIFIED,
        DIGITS,
    ),
    "pipeline": Job("digits; cnn 2 a parallel.pipeline=2 train.micro_batches=4", AMPLIFIED, DIGITS),
    "lossy": Job(
        """digits; cnn 2 a sync.compression=int8; cnn 2 b sync.strategy=gossip
        cnn 2 c sync.strategy=local_sgd""",
        HALF,
        DIGITS,
    ),
    "one-worker": Job(
        "digits; cnn 1 a sync.strategy=hogwild; cnn 2 b sync.strategy=parameter_server",
        AMPLIFIED,
        DIGITS,
    ),
    "asynchronous": Job(
        """digits; STEPS=$((5 * STEPS))
        cnn 2 a sync.strategy=hogwild; cnn 3 b sync.strategy=parameter_server""",
        RACING,
        DIGITS,
    ),
    "fleet": Job(
        "digits; for s in allreduce gossip; do mpirun -n 2 python $PROGRAMS/fleet_loop.py $s; done",
        AMPLIFIED,
        DIGITS,
    ),
    "check": Job(
        "digits; mpirun -n 2 mpidl check examples/digits/run.toml",
        needs=DIGITS,
        runs_emulated=False,
    ),
    "serve": Job(
        """digits; cnn 1 a
        mpidl serve runs/a --http-port 0 --grpc-port 0 & trap "kill $!" EXIT
        mpidl query runs/a --wait 60 --input d.npz --output q.result.npz""",
        AMPLIFIED,
        (*DIGITS, "grpc", "uvicorn"),
    ),
}
NCCL = {
    "nccl": Job("mpirun -n 2 $NCCL $PROGRAMS/collectives.py"),
    "nccl-training": Job(
        """table; MPIDL="$NCCL -m mpidl" train 2 a run.toml train.max_steps=$((3 * STEPS)) 2>&1 |
            tee log; [ $MPIDL_BACKEND = numpy ] || { grep NCCL log && ! grep 'no CUDA graphs' log; }
        """,
        SINGLE,
    ),
    "nccl-stream": Job("mpirun -n 2 $NCCL $PROGRAMS/own_stream.py"),
    "nccl-abort": Job("mpirun -n 2 $NCCL $PROGRAMS/abort.py", runs_emulated=False),
    "nccl-torch": Job("mpirun -n 2 $NCCL $PROGRAMS/torch_backend.py", needs=TORCH),
    "nccl-capture": Job(
        "mpirun -n 2 $NCCL $PROGRAMS/torch_capture.py", needs=TORCH, runs_emulated=False
    ),
}
MODELS = {
    "shapes": Job(
        """python examples/shapes/make_data.py s.npz
        mpidl shard s.npz --split 0.98,0.02 --out data/shapes
        example shapes a; example shapes b $(half bfloat16)""",
        HALF,
    ),
    "sunspots": Job(
        """python examples/sunspots/make_data.py s
        for p in train test; do mpidl shard s/$p.npz --out data/sunspots/$p; done
        example sunspots a""",
        AMPLIFIED,
    ),
    "burgers": Job(
        """python examples/burgers/make_data.py b
        for p in train test; do mpidl shard b/$p.h5 --label end --out data/burgers/$p; done
        example burgers a""",
        AMPLIFIED,
    ),
    "vorticity": Job(
        """python examples/vorticity/make_data.py v
        for p in train test; do mpidl shard v/$p.h5 --out data/vorticity/$p; done
        example vorticity a""",
        AMPLIFIED,
    ),
    "gpt": Job(
        """cat $ROOT/docs/guide/*.md >t.txt
        mpidl shard t.txt --window 128 --split 0.99,0.01 --out data/kjv
        example king-james a; example king-james b $(half bfloat16)
        mpidl generate runs/a --prompt 'The ring' --max-tokens $STEPS""",
        HALF,
    ),
    "pinn": Job("example pinn a", RANDOM, TORCH),
    "diffusion": Job("example diffusion a", RANDOM, TORCH),
    "potential": Job("example potential a", AMPLIFIED, TORCH),
    "ratings": Job(
        """python examples/ratings/make_data.py r.npz
        mpidl shard r.npz --split 0.9,0.1 --out data/ratings; example ratings a""",
        AMPLIFIED,
        TORCH,
        runs_emulated=False,
    ),
    "tensor-basis": Job(
        """cp examples/tensor-basis/*.* .; python make_data.py
        mpidl shard flows.npz --feature invariants --feature basis --label anisotropy \\
            --split 0.9,0.1 --out data/f
        train 1 a run.toml data.train=data/f/train data.validation=data/f/test
        mpidl export runs/a net.c""",
        AMPLIFIED,
        TORCH,
    ),
    "torch-loop": Job(
        """p=$PROGRAMS/torch_loop.py; python $p a; mpirun -n 2 python $p b
        KILL_AFTER=2 python $p c || python $p c; cmp a.weights c.weights""",
        AMPLIFIED,
        TORCH,
    ),
    "launch": Job(
        """sed 's/"gloo"/"nccl"/; s/Linear(8, 1))/Linear(8, 1).cuda())/
            s/(model(inputs), targets)/(model(inputs.cuda()), targets.cuda())/' \\
            examples/routes/train.py >train.py
        mpidl launch --nproc-per-node 1 train.py
        sed 's/"nccl"/"mpidl"/; s/"checkpoints"/"other"/' train.py >other.py
        mpidl launch --nproc-per-node 2 other.py""",
        needs=TORCH,
        runs_emulated=False,
    ),
}
_UNIT_FOLDERS = {
    "backend": "backend",
    "nn": "nn",
    "models": "models task",
    "train": "train/step train/test_torch_step.py optim compression",
}
UNIT_TESTS = {
    f"unit-{name}": Job(f"unit {folders}", needs=("pytest", "hypothesis"), runs_emulated=False)
    for name, folders in _UNIT_FOLDERS.items()
}
JOBS = MAIN_PATH | UNIT_TESTS | NCCL | STRATEGIES | MODELS
