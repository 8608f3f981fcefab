#!/usr/bin/env bash
# Builds the manual as a site, and fails on a broken link or anchor.
#
#   docs.sh FOLDER
#   DEPS  where MkDocs is installed on first use (default .deps)
set -euo pipefail
cd "$(dirname "$0")/.."

venv=${DEPS:-.deps}/mkdocs
requirements=scripts/docs-requirements.txt
if ! cmp --silent "$requirements" "$venv/installed.txt"; then
    echo "docs: installing MkDocs into $venv"
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$requirements"
    cp "$requirements" "$venv/installed.txt"
fi
"$venv/bin/python" -B -m mkdocs build --site-dir "$1"
echo "docs: to read the site, run: python3 -m http.server --bind 127.0.0.1 --directory $1"
