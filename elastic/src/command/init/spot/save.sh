@@credentials@@
refuse_if_active() {
    active=$(active_nodes)
    [ -n "$active" ] || return 0
    echo "The fleet was not removed: $1. Try again later, or pass --force to lose that work." >&2
    exit 1
}
check_export() {
    status=$(elastic status --json --checkpoint-folder @@checkpoints@@ 2>/dev/null) || true
    if [[ $status == *'"condition":"finished"'* ]]; then
        refuse_if_active "the job has finished, but its model may not be in the bucket yet"
    fi
}
if [ $# = 0 ]; then
    command elastic --version >/dev/null
    # A hold would keep a new node from completing the export.
    check_export
    echo "Stopping the job."
    code=0
    answer=$(elastic stop --wait --hold --checkpoint-folder @@checkpoints@@ 2>&1) || code=$?
    echo "$answer"
    [[ $code = 0 || $answer == *"no job in "* ]] || refuse_if_active "the job has not saved"
    check_export
elif [ "$*" != --force ]; then
    echo "$*: expected --force or no argument" >&2
    exit 2
fi
