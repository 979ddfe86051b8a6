#!/bin/bash
# Runs the upstream kube-apiserver on a Tripod store populated by Tripod's orchestrator. Checks that it starts, serves
# requests and returns the same objects as Tripod's API server.
#
#   scripts/kube-apiserver.sh [BINARY]      default: target/debug/tripod; takes a minute
#
# The first run installs kube-apiserver from conda-forge into target/tools (about 500 MB).
set -euo pipefail
cd "$(dirname "$0")/.."
tripod=$(realpath "${1:-target/debug/tripod}")
kubectl=$PWD/target/tools/kubectl/bin/kubectl server=$PWD/target/tools/kubernetes-server
[ -x "$server/bin/kube-apiserver" ] || scripts/conda.sh 'kubernetes-server 1.34.*' "$server"
dir=$(mktemp -d)
member='' api=''
trap 'kill $api $member 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"

# Pick unused ports.
read -r client peer tripod_port upstream_port < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(4)]
print(*(sock.getsockname()[1] for sock in sockets))')
start_member() {
  "$tripod" serve --name m --data-dir data --listen-client-urls "http://127.0.0.1:$client" \
    --advertise-client-urls "http://127.0.0.1:$client" --listen-peer-urls "http://127.0.0.1:$peer" \
    --initial-advertise-peer-urls "http://127.0.0.1:$peer" --initial-cluster "m=http://127.0.0.1:$peer" "$@" >>member.log 2>&1 &
  member=$!
}
wait_for() {
  for _ in $(seq 200); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done
  echo "timed out after 40 s: $*" >&2
  tail -n 20 ./*.log >&2
  return 1
}

start_member --orchestrator-listen "127.0.0.1:$tripod_port" --sim-nodes 2
wait_for "$tripod" kubeconfig --data-dir data
"$tripod" kubeconfig --data-dir data >admin
export KUBECONFIG=$dir/admin HOME=$dir
wait_for "$kubectl" get serviceaccount default
for line in 'deployment web --image=nginx --replicas=3' 'configmap one --from-literal=a=b' 'secret generic two --from-literal=c=d' \
  'service clusterip web --tcp=80' 'cronjob tick --image=busybox --schedule=@daily' 'pdb web --selector=app=web --min-available=1' \
  'role reader --verb=get --resource=pods' 'quota small --hard=pods=9' 'priorityclass high --value=7' 'serviceaccount robot'; do
  # shellcheck disable=SC2086
  "$kubectl" create $line >/dev/null
done
"$kubectl" rollout status deployment/web --timeout=60s
sleep 2   # wait for the quota status to be updated
for kind in $("$kubectl" api-resources --verbs=list -o name); do
  "$kubectl" get "$kind" --all-namespaces -o json >"ours.$kind"
done
kill -INT $member
wait $member

# With the orchestrator disabled, etcd clients can access its key prefix.
start_member
openssl genrsa -out key 2048 2>/dev/null
openssl rsa -in key -pubout -out key.pub 2>/dev/null
echo 'secret,admin,1,system:masters' >tokens
"$server/bin/kube-apiserver" --etcd-servers="http://127.0.0.1:$client" --secure-port="$upstream_port" --bind-address=127.0.0.1 \
  --cert-dir=certificates --service-account-issuer=here --service-account-key-file=key.pub \
  --service-account-signing-key-file=key --token-auth-file=tokens --authorization-mode=RBAC \
  --service-cluster-ip-range=10.96.0.0/16 >api.log 2>&1 &
api=$!
export KUBECONFIG=/dev/null
real=("$kubectl" "--server=https://127.0.0.1:$upstream_port" --token=secret --insecure-skip-tls-verify)
wait_for "${real[@]}" get --raw /readyz
for file in ours.*; do
  "${real[@]}" get "${file#ours.}" --all-namespaces -o json >"real.${file#ours.}"
done
"${real[@]}" create deployment more --image=nginx
"${real[@]}" delete deployment web
python3 - <<'COMPARE'
import glob, json

# Kinds that kube-apiserver reconciles itself or that change between the two listings.
IGNORED_KINDS = {"ClusterRole", "ClusterRoleBinding", "Lease"}

def diff(expected, actual, path=""):
    if isinstance(expected, dict) and isinstance(actual, dict):
        return [difference for key, value in expected.items() for difference in diff(value, actual.get(key), f"{path}.{key}")]
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        return [difference for index, pair in enumerate(zip(expected, actual)) for difference in diff(*pair, f"{path}[{index}]")]
    return [] if expected == actual or (not expected and actual is None) else [f"{path}: expected {expected!r:.80}, got {actual!r:.80}"]

def name(obj):
    return obj["metadata"].get("namespace", ""), obj["metadata"]["name"]

count, differences = 0, []
for file in sorted(glob.glob("ours.*")):
    by_name = {name(obj): obj for obj in json.load(open(file.replace("ours.", "real.")))["items"]}
    for obj in json.load(open(file))["items"]:
        if obj["kind"] in IGNORED_KINDS or name(obj)[1] == "kubernetes":
            continue
        count += 1
        del obj["metadata"]["resourceVersion"]
        differences += [f"{obj['kind']} {name(obj)}{difference}" for difference in diff(obj, by_name.get(name(obj)))]
print(*differences, sep="\n")
print(f"{count} objects read by a real Kubernetes API server, {len(differences)} differences")
raise SystemExit(bool(differences) or count < 30)
COMPARE
