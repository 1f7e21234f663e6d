# check_setup STATUS COMMAND: report a command of cluster.setup that has failed, and keep its
# status. The trap finds the failure in `a; b`, and STATUS the one in `a && b`.
# $setup_suspect is a failed command that may have left the wrong Python. Once a command has
# selected a Python, earlier failures are harmless, and so are later ones such as that of `mkdir`.
setup_failures=() setup_status=0 setup_depth=${BASH_SOURCE[*]:-}
setup_suspect='' setup_selected='' setup_python=$(type -P python || :)
trap 'setup_last=$?; [ "${BASH_SOURCE[*]:-}" != "$setup_depth" ] ||
    setup_status=$setup_last setup_failed=$BASH_COMMAND' ERR
check_setup() {
    local guard='^ *(\[|\(\(|(test|type|hash|which|command -v|if|for|while|case) )'
    local selects='activate|PATH|(^|[ ;&])(source|\.|eval|load|module|ml|workon|return) '
    local python=$(type -P python || :)
    [[ $1 = 0 || $2 =~ $guard ]] || setup_status=$1 setup_failed=$2
    [ "$python" = "$setup_python" ] || setup_python=$python setup_selected=yes setup_suspect=''
    if [ "$setup_status" != 0 ]; then
        setup_failures+=("'$2' (exit status $setup_status)")
        echo "mpidl: warning: a line of cluster.setup has failed: ${setup_failures[*]: -1}" >&2
        if [[ -z $setup_selected || $setup_failed =~ $selects ]]; then
            setup_suspect=${setup_suspect:-${setup_failures[*]: -1}}
        fi
    fi
    setup_status=0
    return "$1"
}

# find_python PROGRAM: print the interpreter that runs PROGRAM, which is python or mpidl.
find_python() {
    local path=''
    [ "$1" = python ] || read -r path <"$(type -P "$1")" || :
    path=${path#'#!'}
    [[ $path = */python* && -x $path ]] || path=$(python -c 'import sys; print(sys.executable)')
    if [ -x "$path" ]; then echo "$path"; else command -v python || :; fi
} 2>/dev/null </dev/null

# check_python PROGRAM EXPECTED: log the job's Python. Exit if a failure may have left another one.
check_python() {
    local path
    path=$(find_python "$1")
    echo "mpidl: the job's Python is ${path:-missing}" >&2
    [[ -n $setup_suspect && -n $2 && ! ${path%/*} -ef ${2%/*} ]] || return 0
    echo "mpidl: error: cluster.setup has failed at $setup_suspect," \
        "and the job's Python is ${path:-missing} instead of $2" >&2
    echo "  what to do: correct that line in cluster.toml, and submit again" >&2
    exit 1
}
