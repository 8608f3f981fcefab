#!/bin/sh
# Prints the commit for `elastic --version`, or nothing if it is unknown.
cd "$(dirname "$0")/.." || exit
# shellcheck disable=SC2016 # `git archive` fills it in
archived='$Format:%H$'

if [ -e .git ] && git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null; then
    exit
fi
case $archived in
*Format*) echo "${ELASTIC_COMMIT:-}" ;;
*) printf '%.12s\n' "$archived" ;;
esac
