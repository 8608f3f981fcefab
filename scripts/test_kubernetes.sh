#!/usr/bin/env bash
# Has a real kube-apiserver on loopback validate examples/kubernetes.yaml. No pod runs.
set -euo pipefail
cd "$(dirname "$0")/.."

etcd=$(scripts/tool.sh etcd etcd)
apiserver=$(scripts/tool.sh kube-apiserver kubernetes-server)
kubectl=$(scripts/tool.sh kubectl kubernetes-client)
example=$PWD/examples/kubernetes.yaml
work=$(mktemp -d)
trap '{ jobs -p | xargs -r kill -KILL; wait; } 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"

read -r client peer api < <(python3 -c 'import socket
print(*(s.getsockname()[1] for s in [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]))')
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >tokens
openssl genrsa -out key.pem 2048 2>/dev/null
"$etcd" --{listen,advertise}-client-urls="http://127.0.0.1:$client" \
    --listen-peer-urls="http://127.0.0.1:$peer" >etcd.log 2>&1 &
"$apiserver" --etcd-servers="http://127.0.0.1:$client" --{bind,advertise}-address=127.0.0.1 \
    --endpoint-reconciler-type=none --secure-port="$api" --cert-dir=. --token-auth-file=tokens \
    --service-account-{key,signing-key}-file=key.pem --service-account-issuer=test \
    >apiserver.log 2>&1 &

ctl() {
    "$kubectl" --kubeconfig=/dev/null --cache-dir=cache --server="https://127.0.0.1:$api" \
        --token="$token" --certificate-authority=apiserver.crt "$@"
}
SECONDS=0
until ctl get namespace default >/dev/null 2>&1; do
    [ "$SECONDS" -lt 180 ] || { tail ./*.log && exit 1; }
    sleep 1
done

validate() { ctl create --dry-run=server --validate=strict --warnings-as-errors -f -; }
validate <"$example"
# The server does check values and field names.
for mistake in 's/restartPolicy: Never/restartPolicy: Always/' 's/onExitCodes/onExitCode/'; do
    if sed "$mistake" "$example" | validate 2>/dev/null; then
        echo "test-kubernetes: the server accepted $mistake" >&2
        exit 1
    fi
done
echo "test-kubernetes: valid for $("$apiserver" --version)"
