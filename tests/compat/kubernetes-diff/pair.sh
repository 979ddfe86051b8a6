#!/bin/bash
# Starts kube-apiserver and Tripod on loopback, runs COMMAND, and stops the servers.
#
#   pair.sh ETCD KUBE_APISERVER TRIPOD COMMAND...
#
# COMMAND gets kubeconfig files in $A (kube-apiserver), $B (Tripod) and $SAFE (Tripod in safe mode, without controllers).
# With the word `real` for TRIPOD, the last two are a second kube-apiserver. The servers use nine ports from BASE_PORT.
# Both trust the OIDC provider $ISSUER on the next port. COMMAND may start it, with the certificate and key in $ISSUER_PEM.
# With AUTHENTICATORS=1, they use authentication.yaml, a token webhook on that port and a proxy of that CA instead.
# If AUDIT_DIR is set, $A and $B write their audit logs to a.log and b.log in that directory.
set -euo pipefail
[ $# -ge 4 ] || { sed -n '2,10p' "$0" >&2; exit 2; }
etcd=$1 apiserver=$2 tripod=$3 port=${BASE_PORT:-12790}
shift 3
dir=$(mktemp -d) pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$dir" || true' EXIT
export A=$dir/a.kubeconfig B=$dir/b.kubeconfig SAFE=$dir/safe.kubeconfig
# Off by default in Kubernetes 1.34, and on in 1.36, which Tripod implements.
gates=ContainerRestartRules=true,EnvFiles=true,HostnameOverride=true,HPAConfigurableTolerance=true,ImageVolume=true
gates+=,MutableCSINodeAllocatableCount=true
export ISSUER=https://127.0.0.1:$((port + 9))/realm ISSUER_PEM=$dir/issuer.pem
authentication=(--oidc-issuer-url="$ISSUER" --oidc-ca-file="$dir/issuer.crt" --oidc-client-id=cluster --oidc-groups-claim=groups
  --oidc-groups-prefix=sso: --oidc-required-claim=tenant=a --oidc-required-claim=mfa=yes --oidc-signing-algs=RS256,PS384,ES256)

url() { echo "http://127.0.0.1:$((port + $1))"; }
start() { "${@:2}" >"$dir/$1.log" 2>&1 & pids+=($!); disown; }
wait_until_ready() {
  for _ in $(seq 600); do curl -fk --noproxy '*' "https://127.0.0.1:$1/readyz" >/dev/null 2>&1 && return; sleep 0.5; done
  echo "the server on port $1 did not become ready" >&2
  tail -n 10 "$dir"/*.log >&2
  exit 2
}
# The watch cache is off, because it lags on etcd 3.5.1. Aggregator routing keeps it from dialing the ClusterIP of a webhook.
start_apiserver() { # NAME PORT
  start "$1" "$apiserver" --etcd-servers="$(url 0)" --etcd-prefix="/$1" --secure-port="$2" \
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir="$dir/$1" \
    --service-account-issuer=here --service-account-key-file="$dir/key" --service-account-signing-key-file="$dir/key" \
    --token-auth-file="$dir/tokens" --authorization-mode=RBAC --allow-privileged --watch-cache=false \
    --service-cluster-ip-range=10.96.0.0/16 --feature-gates="$gates" --enable-aggregator-routing \
    --enable-bootstrap-token-auth "${authentication[@]}" \
    ${AUDIT_DIR:+--audit-policy-file="$dir/policy" --audit-log-path="$AUDIT_DIR/$1.log"}
  wait_until_ready "$2"
  cat >"$dir/$1.kubeconfig" <<END
apiVersion: v1
kind: Config
current-context: it
contexts: [{name: it, context: {cluster: it, user: it}}]
users: [{name: it, user: {token: secret}}]
clusters: [{name: it, cluster: {server: "https://127.0.0.1:$2", certificate-authority-data: $(base64 -w0 "$dir/$1/apiserver.crt")}}]
END
}

start_tripod() { # NAME PORT_OFFSET FLAGS...
  local client peer
  client=$(url $(($2 + 1))) peer=$(url $(($2 + 2)))
  start "$1" "$tripod" serve --data-dir "$dir/$1" --orchestrator-listen 127.0.0.1:$((port + $2)) \
    --listen-client-urls "$client" --advertise-client-urls "$client" --listen-peer-urls "$peer" \
    --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" --pod-security-level=privileged "${@:3}"
  wait_until_ready $((port + $2))
  "$tripod" kubeconfig --data-dir "$dir/$1" >"$dir/$1.kubeconfig"
}

openssl genrsa -out "$dir/key" 2048 2>/dev/null
openssl req -x509 -key "$dir/key" -subj /CN=issuer -addext subjectAltName=IP:127.0.0.1 -out "$dir/issuer.crt"
cat "$dir/issuer.crt" "$dir/key" >"$ISSUER_PEM"
# The same user as in Tripod's kubeconfig, because a CertificateSigningRequest records it.
echo 'secret,kubernetes-admin,,system:masters' >"$dir/tokens"
if [ -n "${AUTHENTICATORS:-}" ]; then
  printf '%s\n' 'plain,pat,1' 'with-groups,sam,2,"a,b"' >>"$dir/tokens"
  sed "s|\$ISSUER|$ISSUER|; s|\$CA|$(awk '{ printf "%s\\\\n", $0 }' "$dir/issuer.crt")|" "$(dirname "$0")/authentication.yaml" >"$dir/config"
  cat >"$dir/webhook" <<END
{apiVersion: v1, kind: Config, current-context: it, contexts: [{name: it, context: {cluster: it, user: it}}],
 clusters: [{name: it, cluster: {server: "$ISSUER/review", certificate-authority: issuer.crt}}],
 users: [{name: it, user: {token: caller, client-certificate: issuer.crt, client-key-data: $(base64 -w0 "$dir/key")}}]}
END
  authentication=(--authentication-config="$dir/config" --token-auth-file="$dir/tokens" --authentication-token-webhook-config-file="$dir/webhook"
    --requestheader-client-ca-file="$dir/issuer.crt" --requestheader-allowed-names=proxy --requestheader-username-headers=X-Remote-User,X-User
    --requestheader-uid-headers=X-Remote-Uid --requestheader-group-headers=X-Remote-Group --requestheader-extra-headers-prefix=X-Remote-Extra-)
fi
echo '{"apiVersion":"audit.k8s.io/v1","kind":"Policy","omitStages":["RequestReceived"],"rules":[{"level":"Metadata"}]}' >"$dir/policy"
start etcd "$etcd" --data-dir "$dir/etcd" --listen-peer-urls "$(url 1)" --listen-client-urls "$(url 0)" \
  --advertise-client-urls "$(url 0)" --unsafe-no-fsync
start_apiserver a $((port + 2))
if [ "$tripod" = real ]; then
  start_apiserver b $((port + 3))
  SAFE=$B
else
  start_tripod b 3 "${authentication[@]}" ${AUDIT_DIR:+--audit-log-path="$AUDIT_DIR/b.log"}
  start_tripod safe 6 --safe-mode
fi
"$@"
