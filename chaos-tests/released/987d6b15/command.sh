# The checkpoint.command of a stopped job. While that is recorded, only the first call ends.
if [ "$RECORDING" ] && [ -e commands.txt ]; then exec sleep 60; fi
test -e "$1/.metadata" && echo "$2" >>commands.txt
