# enter_image FOLDER COUNT WORD...: the first COUNT words enter a container. Run the other words,
# which begin with python or mpidl, in FOLDER within it. The launcher calls this for each rank, so
# that the rank's own variables can be carried past options such as --cleanenv.
enter_image() {
    local name override carried=() words=("${@:3:$2}")
    local omitted='' network=${MPIDL_CONTAINER_NETWORK:-}
    local rank=${PMIX_RANK:-${PMI_RANK:-${PALS_RANKID:-${FLUX_TASK_RANK:-${SLURM_PROCID:-0}}}}}
    local remedy="export MPIDL_CONTAINER_NETWORK=on in cluster.setup to pass them, or =off"
    remedy+=" to hide this note"
    [ "$network" != on ] || remedy="these are paths of the host; pass them with --env if mounted"
    for name in $(compgen -e); do
        case $name in
        MPIDL_* | SLURM* | PBS_* | LSB_* | FLUX_* | PALS_* | JSM_* | MASTER_* | WORLD_SIZE) ;;
        PMI* | OMPI_* | PRTE_* | MPI_LOCAL* | MPICH_* | MPIR_* | HYDI_* | I_MPI_PIN) ;;
        SLINGSHOT_* | FI_CXI_* | NCCL_* | GLOO_* | OMP_NUM_THREADS) ;;
        *_VISIBLE_DEVICES | ZE_AFFINITY_MASK) ;;
        UCX_* | UCC_* | HCOLL_* | FI_* | OFI_* | I_MPI_* | MV2_* | MVP_* | PSM[23]_* | CCL_* | \
            CXI_* | RDMAV_* | IBV_*) # only on request, since they can change the transport
            if [[ $network != on || ${!name} = /* ]]; then omitted+=" $name"; continue; fi ;;
        *) continue ;;
        esac
        override=APPTAINERENV_$name
        [[ -z ${!override:-} && " ${words[*]}" != *[\ ,=]$name=* ]] || continue
        case $name in # other users can read a command line
        *SECRET* | *JWT* | *TOKEN* | *PASSPHRASE_COMMAND)
            export "APPTAINERENV_$name=${!name}" "SINGULARITYENV_$name=${!name}" ;;
        *) carried+=("$name=${!name}") ;;
        esac
    done
    [[ $rank = 0 && $network != off ]] || omitted=''
    exec "${words[@]}" /usr/bin/env "${carried[@]}" sh -c '
        cd "$0" 2>/dev/null
        dropped=$(for name in $1; do eval "[ \"\${$name+set}\" ]" || printf " %s" "$name"; done)
        [ -z "$dropped" ] || printf "mpidl: note: %s\n  what to do: %s\n" \
            "the container drops these network settings:$dropped" "$2" >&2
        shift 2
        python=$(command -v python || command -v python3) ||
            { echo "mpidl-image problem: the image has no Python"; exit 1; }
        if [ "$1" = python ]; then shift; else set -- -P -m "$@"; fi
        exec "$python" "$@"' "$1" "$omitted" "$remedy" "${@:3+$2}"
}

# use_container WORD...: split cluster.container into $srun_options and the command $runtime. Set
# $enter to the words that go between the launcher and the command of a rank.
use_container() {
    srun_options=()
    while [[ ${1:-} = -* ]]; do srun_options+=("$1"); shift; done
    runtime=("$@")
    enter=(${srun_options[@]+"${srun_options[@]}"}
        bash -c "$(declare -f enter_image); enter_image \"\$@\"" bash "$PWD" $# "$@")
    # PMIx would share the job's data through a folder of the launcher, which an image cannot see.
    export PMIX_MCA_gds=${PMIX_MCA_gds:-hash}
}

# inspect_image PATH...: print lines "mpidl-image NAME: VALUE" about the image, which must see the
# paths. A folder of the same name in a temporary file system would lose the job's results, so the
# inodes are compared.
inspect_image() {
    local path expected=() once=() site=${MPIDL_SITE:-~/.config/mpidl/site}
    [ ! -e "$site" ] || set -- "$@" "$site"
    for path in "$PWD" "$@" ${MPIDL_SECURITY:+"$MPIDL_SECURITY"}; do
        until [ -e "$path" ]; do path=$(dirname "$path"); done
        expected+=("$(stat -Lc %i "$path") $path")
    done
    [ -z "${srun_options:-}" ] || once=(srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1)
    ${once[@]+"${once[@]}"} "${enter[@]}" python -c '
import sys
sys.path = [folder for folder in sys.path if folder]
try:
    from mpidl.cluster.image import describe_image
except (ImportError, SyntaxError) as error:
    version = getattr(sys.modules.get("mpidl"), "__version__", "")
    cause = "mpidl %s, which cannot run this job" % version if version else "no mpidl"
    print("mpidl-image problem: %s in the image has %s (%s)" % (sys.executable, cause, error))
else:
    describe_image(sys.argv[1:])' "${expected[@]}" 2>&1 </dev/null || :
}

# image_fact NAME: print a value from $image, the output of inspect_image.
image_fact() { sed -n "s/^.*mpidl-image $1: //p" <<<"$image"; }
mpi_library() { image_fact library; }

# check_image: log the image's Python, or exit with one message if ranks cannot run in the image.
check_image() {
    local problem
    problem=$(image_fact problem)
    if [[ -z $problem && -n $(image_fact python) ]]; then
        echo "mpidl: the job's Python is $(image_fact python) in the image," \
            "with mpidl $(image_fact version)" >&2
        return
    fi
    echo "mpidl: error: cluster.container: ${problem:-"the image cannot be entered: $image"}" >&2
    echo "  what to do: correct cluster.container (docs/reference/containers.md)" >&2
    exit 1
}

# prefer_srun_for_image PROGRAM: use srun, since this node's mpirun does not belong to the image's
# MPI. Keep mpirun only if PROGRAM is mpidl and srun cannot connect that MPI; a script needs none.
prefer_srun_for_image() {
    local plugin=${SLURM_MPI_TYPE:-$(srun_plugin)}
    [[ -z ${MPIRUN:-} || -n ${srun_options:-} ]] || return 0
    if [[ -z $(mpi_library) || $(srun --mpi=list 2>&1) != *"${plugin%%_v*}"* ]]; then
        [[ $1 = python || -n ${srun_options:-} ]] || return 0
        [ "$1" != python ] || SLURM_MPI_TYPE=${SLURM_MPI_TYPE:-none}
    fi
    [ -z "${task_cores:-}" ] || export SLURM_CPUS_PER_TASK=$task_cores
    choose_launcher slurm srun
}

# The home directory may have another path in the image.
[ ! -e ~/.config/mpidl/site ] || export MPIDL_SITE=${MPIDL_SITE:-~/.config/mpidl/site}
if [ -n "${MPIDL_NODE_DISK:-}" ]; then
    echo "mpidl: warning: MPIDL_NODE_DISK has no effect with cluster.container" >&2
    unset MPIDL_NODE_DISK
fi
