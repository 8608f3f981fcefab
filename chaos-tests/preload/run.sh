#!/usr/bin/env bash
# run.sh COMMAND...: runs it with a test double of Python in ELASTIC_TEST_PYTHON. The double forks
# from a server that has imported torch or moto, which saves 2 to 12 CPU seconds per start.
#
# Where ELASTIC_TEST_COLD=1 is set, the double starts the real interpreter. Set it in a test of the
# process itself, because a fork differs in these ways:
#
#   - It has another process ID than the one that was started. SIGSTOP does not reach it, and /proc
#     shows neither its memory nor its sockets under that ID.
#   - Variables that are unset count as `DEFAULTS` in server.py: one thread, and one hash seed.
#   - At its exit, only `__main__` is finalized, and the processes that it started are killed.
set -euo pipefail
here=$(dirname "$(realpath "$0")")

# Some imports initialize CUDA, which a fork cannot use.
if [ ! -x "${ELASTIC_TEST_PYTHON:-}" ] || [ -e /dev/nvidiactl ]; then exec "$@"; fi

python=$(realpath --no-symlinks "$ELASTIC_TEST_PYTHON")
# TMPDIR may forbid programs, or be too long for a socket.
folder=$(mktemp -d /tmp/preload.XXXXXX)
trap 'rm -rf "$folder"' EXIT
cc -Wall -o "$folder/python" -DPYTHON="\"$python\"" -DSOCKET="\"$folder/socket\"" "$here/client.c"
# The server prints a line when it listens, and dies with this shell.
read -r < <(exec env -u LD_LIBRARY_PATH -u PYTHONPATH PYTHONHASHSEED=0 ELASTIC_TEST_COLD=1 \
    "$python" -u "$here/server.py" "$folder" "${LD_LIBRARY_PATH:-}" </dev/null)
ELASTIC_TEST_PYTHON=$folder/python "$@"
