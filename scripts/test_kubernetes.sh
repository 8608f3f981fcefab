#!/usr/bin/env bash
# Runs examples/kubernetes.yaml on a real kube-apiserver and kube-controller-manager on loopback.
# Of a JobSet, it runs the Job.
# No pod runs: the test takes the kubelet's part, and sets each pod's result.
#
#   test_kubernetes.sh [MANIFEST [SCENARIO...]]
set -euo pipefail
example=$(realpath "${1:-$(dirname "$0")/../examples/kubernetes.yaml}")
cd "$(dirname "$0")/.."

etcd=$(scripts/tool.sh etcd etcd)
apiserver=$(scripts/tool.sh kube-apiserver kubernetes-server)
manager=$(scripts/tool.sh kube-controller-manager kubernetes-server)
kubectl=$(scripts/tool.sh kubectl kubernetes-client)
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

cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{ name: test, context: { cluster: test, user: test } }]
users: [{ name: test, user: { token: "$token" } }]
clusters:
  - name: test
    cluster: { server: "https://127.0.0.1:$api", certificate-authority: apiserver.crt }
END
ctl() { "$kubectl" --kubeconfig=kubeconfig --cache-dir=cache --namespace="$scenario" "$@"; }
fail() {
    ctl get jobs,pods >&2 || tail ./*.log >&2
    echo "test-kubernetes: FAILED: $scenario: $1" >&2
    exit 1
}
# A Job's backoff passes this limit at the fifth failure, with 160 s.
await() {
    local until=$((SECONDS + ${limit:-120}))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$until" ] || fail "timed out waiting for: $*"
        sleep 0.5
    done
}

# The pods that have not ended, oldest first.
pods() {
    ctl get pods --field-selector=status.phase=Pending --sort-by=.metadata.creationTimestamp -o name
}
has_pods() { [ "$(pods | wc -l)" = "$1" ]; }
job_is() { ctl get job elastic -o 'jsonpath={.status.conditions[?(@.status=="True")].type}' | grep -w "$1"; }

# end POD EXIT_CODE [CONDITION]. An empty code is that of a machine that vanished.
end() {
    local phase=Failed state=
    [ "$2" != 0 ] || phase=Succeeded
    [ -z "$2" ] || state="terminated: { exitCode: $2, finishedAt: '$(date -u +%FT%TZ)' }"
    ctl patch "$1" --subresource=status --type=merge --patch "status:
      phase: $phase
      conditions: [${3:+{ type: $3, status: 'True', lastTransitionTime: '$(date -u +%FT%TZ)' \}}]
      containerStatuses: [{ name: elastic, state: { $state } }]" >/dev/null
}
end_newest() { end "$(pods | tail -n1)" "$@"; }

# The same place in the job is preempted each time, which a backoff for each index would notice too.
preemptions() {
    local others round results=("75 DisruptionTarget" "130 DisruptionTarget" " DisruptionTarget" "75 " "76 ")
    others=$(pods | sed -n 1,3p)
    for round in {0..9}; do
        local result=${results[round % 5]}
        end_newest "${result% *}" "${result#* }"
        await has_pods 4
    done
    [ "$(pods | sed -n 1,3p)" = "$others" ] || fail "a healthy pod was replaced"
    # The controller states for each pod how many failures its backoff counted.
    if ctl get pods -o yaml | grep -E 'job-index.*-failure-count: "[1-9]'; then
        fail "a replacement had a backoff"
    fi
}

all-preempted() {
    for pod in $(pods); do end "$pod" 130 DisruptionTarget; done
    await has_pods 4
}

unfit-or-crashed() {
    local healthy
    mapfile -t healthy < <(pods)
    end "${healthy[0]}" 77
    end "${healthy[1]}" 137
    await has_pods 4
    [ "$(pods | sed -n 1,2p | xargs)" = "${healthy[*]:2}" ] || fail "a healthy pod was replaced"
}

# The other pods never get a machine.
finished() {
    end_newest 0
    await job_is Complete
    await has_pods 0
}

ends_with() {
    end_newest "$1"
    await job_is Failed
    await has_pods 0
}
bad-configuration() { ends_with 2; }
cannot-run() { ends_with 3; }
stopped() { ends_with 130; }

scenario=default
limit=300 await ctl get namespace default
"$manager" --kubeconfig=kubeconfig --controllers=job,serviceaccount --leader-elect=false \
    --secure-port=0 >manager.log 2>&1 &

if grep -qx 'kind: JobSet' "$example"; then
    ctl patch --local -f "$example" -o yaml --type=json --patch '
      - { op: copy, from: /spec/replicatedJobs/0/template/spec, path: /spec }
      - { op: replace, path: /apiVersion, value: batch/v1 }
      - { op: replace, path: /kind, value: Job }' >job.yaml
    example=job.yaml
fi

scenarios=("${@:2}")
[ $# -gt 1 ] || scenarios=(preemptions all-preempted unfit-or-crashed finished bad-configuration cannot-run stopped)
for scenario in "${scenarios[@]}"; do
    echo "test-kubernetes: $scenario"
    ctl create namespace "$scenario" >/dev/null
    await ctl get serviceaccount default
    ctl create --validate=strict --warnings-as-errors -f "$example" >/dev/null
    await has_pods 4
    # Pods are ordered by their creation time, which is in seconds.
    sleep 1
    "$scenario"
done
echo "test-kubernetes: passed on $("$apiserver" --version)"
