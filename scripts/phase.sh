# Sourced by the other scripts. `phase NAME COMMAND...` runs the command and prints its wall time,
# also into the file $PHASE_TIMES if that is set.
phase() {
    local name=$1 began=$SECONDS status=0
    shift
    "$@" || status=$?
    printf 'time: %5d s  %s\n' $((SECONDS - began)) "$name" | tee -a "${PHASE_TIMES:-/dev/null}"
    return "$status"
}
