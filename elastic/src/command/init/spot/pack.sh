cd -- "$(dirname -- "$0")"
if ! cmp -s .planned @@job_path@@; then
    echo @@job_path@@ 'has changed: run `elastic init --spot` again, with a new folder' >&2
    exit 2
fi
if [ @@requirements_path@@ -nt pins.txt ]; then
    echo 'warning: requirements.txt is newer than pins.txt. Nodes fail if their versions conflict' >&2
fi
secrets=(@@secrets@@)
for name in "${secrets[@]}"; do
    [ -n "${!name}" ] || { echo "export $name, which the nodes need" >&2; exit 2; }
done
upload=$(mktemp -d)
trap 'rm -rf "$upload"' EXIT
cp run.sh pins.txt @@wheel_path@@ "$upload"
tar --create --dereference --file "$upload/job.tar" --directory @@source@@ @@files@@
