#!/usr/bin/env bash
# Runs the Dockerfile's last stage in a chroot of a minimal Debian, and trains there. It needs root
# and debootstrap, but no container engine. torch is borrowed from the tests' Python 3.11.
#
#   test_image.sh FOLDER_WITH_THE_WHEEL
set -euo pipefail
dist=$(realpath "$1")
if [ $# = 1 ]; then
    root=$(mktemp -d)
    trap 'rm -rf --one-file-system "$root"' EXIT
    # The mounts end with the namespace.
    unshare --mount "$0" "$dist" "$root"
    exit
fi
root=$2 user=0 folder=/ entrypoint=
variables=(PATH=/usr/local/bin:/usr/sbin:/usr/bin PYTHONPATH=/mnt TINI_SUBREAPER=1)
inside() { chroot --userspec="$user" "$root" env -i -C "$folder" "${variables[@]}" sh -ec "$1" </dev/null; }

while read -r instruction rest; do
    echo "test-image: $instruction $rest"
    case $instruction in
    FROM)
        suite=${rest#debian:}
        chmod 755 "$root"
        debootstrap --variant=minbase "${suite%-slim}" "$root" >/dev/null
        cp /etc/hosts "$root/etc"
        mount -t proc proc "$root/proc"
        mount -t tmpfs shm "$root/dev/shm"
        site=$("$ELASTIC_TEST_PYTHON" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
        mount --bind --read-only "$site" "$root/mnt"
        ;;
    RUN) inside "$rest" ;;
    COPY) cp -r "$dist" "$root${rest#--from=build /src/dist }" ;;
    ARG | ENV) variables+=("$(inside "echo $rest")") ;;
    USER) user=$rest ;;
    WORKDIR) folder=$rest ;;
    ENTRYPOINT) entrypoint=$(tr -d '[],"' <<<"$rest") ;;
    EXPOSE) ;;
    *) echo "test-image: cannot run $instruction" >&2 && exit 1 ;;
    esac
done < <(sed -z 's/.*\nFROM/FROM/; s/\\\n//g' "$(dirname "$0")/../Dockerfile" | grep '^[A-Z]')

inside "! command -v cc"
inside "$entrypoint --version; $entrypoint init"
for job in job.toml train.py; do
    inside "$entrypoint run --standalone 1 --fresh $job --training.steps 2" | grep -a 'finished: step 2'
done
echo "test-image: passed"
