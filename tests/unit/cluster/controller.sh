# A model of SLURM's controller as shell functions, with its state in the working directory.
# "fates" says what happens to each request in turn, and "queue" has a line "ID STATE" for each job.

request() { # request ACTION...
    local fate rest
    read -r fate rest <fates
    echo "${rest:-$fate}" >fates # the last fate lasts
    [ "$fate" != succeed ] || { "$@"; return; }
    case $fate in
    refuse) echo "error: Access/permission denied" ;;
    before) echo "error: Socket timed out on send/recv operation" ;;
    after) "$@" &>/dev/null; echo "error: Socket timed out on send/recv operation" ;;
    down) echo "error: Unable to contact slurm controller (connect failure)" ;;
    esac >&2
    return 1
}

requeue() {
    local jobs
    mapfile -t jobs <queue
    [ "${jobs[0]}" != "$1 PENDING" ] || { echo "Job is pending execution" >&2; return 1; }
    printf '%s\n' "$1 PENDING" "${jobs[@]:1}" >queue
}

enqueue() {
    local jobs index=''
    mapfile -t jobs <queue
    [[ ! $* =~ --array=([0-9]+) ]] || index=_${BASH_REMATCH[1]}
    echo "$((11 + ${#jobs[@]}))$index PENDING" >>queue
    echo "sbatch: 2 notes of the site" >&2
    echo $((11 + ${#jobs[@]}))
}

list() {
    local job phase
    while read -r job phase; do
        case $* in
        *"-j $job "*) echo "$phase" ;;
        *'%i|%o') echo "$job|$SCRIPT" ;;
        *'%i|%T|%r') echo "$job|$phase|None" ;;
        esac
    done <queue
    [[ $* != *%o ]] || echo "7|/another/job.sh"
}

scontrol() { request requeue "$2"; }
sbatch() { request enqueue "$@"; }
squeue() { request list "$@"; }
sacct() { request :; }
sleep() { SECONDS=$((SECONDS + $1)); }
