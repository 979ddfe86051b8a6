#!/bin/bash
# Runs the end-to-end tests of Kubernetes 1.20 against three members and two real nodes. This is not a certification:
# the suite is old, and it is patched below.
#
#   scripts/kubernetes-e2e.sh                   the 311 conformance tests
#   scripts/kubernetes-e2e.sh --focus REGEX     selected tests; --help lists the other options
#
# Requires root and scripts/setup.sh. The first run builds the tests and the contents of their images from Debian 12's
# source package `kubernetes`; later Debian releases package only kubectl. kubernetes-e2e.tsv lists the expected
# failures, with reasons. The script fails if any other test fails.
#
# Read a test outside the conformance set before you run it. Some need the internet, and those of HostPath, AppArmor
# and mount propagation change the node's files and kernel, which are this machine's.
#
# Environment: TRIPOD_SERVER_BIN (default: the release build), KUBERNETES_E2E_DIR (default: target/kubernetes-e2e).
set -euo pipefail
repository=$(realpath "$(dirname "$0")/..")
target=${CARGO_TARGET_DIR:-$repository/target}
server=${TRIPOD_SERVER_BIN:-$target/release/tripod}
kubectl=$repository/target/tools/kubectl/bin/kubectl
tools=$(realpath -m "${KUBERNETES_E2E_DIR:-$target/kubernetes-e2e}")
tree=$tools/go/src/k8s.io/kubernetes

[ "$(id -u)" = 0 ] || { echo "kubernetes-e2e: root is required to create the nodes"; exit 1; }
[ -x "$server" ] || { echo "kubernetes-e2e: $server is missing, run cargo build --release"; exit 1; }
[ -x "$kubectl" ] || { echo "kubernetes-e2e: $kubectl is missing, run scripts/setup.sh"; exit 1; }

# Downloads the sources from the configured Debian mirror. Private package lists leave apt's configuration unchanged.
download() {
  mkdir -p "$tools"/apt/{lists/partial,none} "$tree"
  cd "$tools/apt"
  local mirror options
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Codename: bookworm' | sort -u | sed -n 1p)
  [ -n "$mirror" ] || { echo "kubernetes-e2e: apt has no source for Debian 12 (bookworm)"; exit 1; }
  echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main" >sources.list
  options=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o "Dir::Etc::SourceParts=$PWD/none"
    -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD" -o APT::Sandbox::User=root)
  apt-get "${options[@]}" update
  apt-get "${options[@]}" source --download-only kubernetes
  tar -xf kubernetes_*.orig.tar.gz -C "$tree" --strip-components 1
}

# Removes cloud providers and storage drivers, which take minutes to compile and have no conformance test.
trim() {
  cd "$tree/test/e2e"
  sed -i -E '/_ ".*(framework\/providers|plugin\/pkg\/client\/auth)/d' e2e.go
  sed -i -E '/e2e\/(autoscaling|cloud|generated|lifecycle.*|storage\/external|ui|windows)"/d; /BindataFileSource/,+3d' e2e_test.go
  sed -i '/kubernetes\/pkg\/kubelet"/d; s/kubelet\.MaxContainerBackOff/(5 * time.Minute)/g' common/pods.go
  find storage -maxdepth 1 -name '*.go' ! -name subpath.go ! -name empty_dir_wrapper.go -delete
  rm storage/utils/ebs.go instrumentation/imports.go
  # Some Service tests first check for internet access.
  sed -i 's/resp, err := http.Get(.*/resp, err := \&http.Response{StatusCode: 200}, error(nil)/' network/networking.go
}

# Follows changes in Kubernetes since 1.20: service accounts have no token Secrets, three API groups have left beta,
# kubectl's output differs, the server validates fields, pod templates have no null creationTimestamp, and the OIDC
# client accepts the signing algorithm that the issuer advertises.
modernize() {
  cd "$tree"
  sed -i 's/len(t.Secrets) > 0/t != nil/' test/e2e/framework/util.go
  sed -i 's/Version: "v1beta1"/Version: "v1"/' staging/src/k8s.io/api/{batch,policy,discovery}/v1beta1/register.go
  sed -i '/"cronjobs"/s/"v1beta1"/"v1"/' test/e2e/apps/types.go test/e2e/apimachinery/garbage_collector.go test/e2e/kubectl/kubectl.go
  local get_ca='root, _ := f.ClientSet.CoreV1().ConfigMaps(sa.Namespace).Get(context.TODO(), "kube-root-ca.crt", metav1.GetOptions{})'
  sed -i -e "/Logf(.mount-test service account has no secret ref/c $get_ca; rootCAContent = root.Data[\"ca.crt\"]; return true, nil" \
    -e '/Logf(.mount service account has no secret ref/c return true, nil' test/e2e/auth/service_accounts.go
  sed -i '/"Kube-Proxy Version:"/d; s/item+`version.Info.*`/item+`v1[.][0-9]+[.][0-9]`/' test/e2e/kubectl/kubectl.go
  sed -i -e 's/unknown field "foo"/unknown field "spec.foo"/; s/missing required field "name"/spec.bars[0].name: Required value/' \
    -e 's/(?s)RESOURCE:/(?s)FIELD:/' test/e2e/apimachinery/crd_publish_openapi.go
  sed -i 's/bytes.Equal(patch,/bytes.Equal(bytes.Replace(patch, []byte(`"creationTimestamp":null,`), nil, 1),/' pkg/controller/daemon/update.go
  # Later releases repeat this update of a pod's status after a conflict with the node's own.
  sed -i '/podStatusUpdate, err := /i podStatusUpdated.ResourceVersion = ""' test/e2e/common/pods.go
  sed -i 's/ClientID: audience}/ClientID: audience, SupportedSigningAlgs: []string{oidc.ES256}}/' \
    test/images/agnhost/openidmetadata/openidmetadata.go
}

# Builds in GOPATH mode, because module mode would have to change go.mod.
compile() {
  cd "$tree"
  export PATH=/usr/lib/go-1.19/bin:$PATH GOPATH=$tools/go GOCACHE=$tools/go/cache GO111MODULE=off CGO_ENABLED=0 GOGC=400
  local unoptimized=('-gcflags=all=-N -l -dwarf=false' '-ldflags=-s -w')
  go build "${unoptimized[@]}" -o "$tools/agnhost" ./test/images/agnhost
  go build "${unoptimized[@]}" -o "$tools/nnp" ./test/images/nonewprivs
  go build "${unoptimized[@]}" -o "$tools/sample-apiserver" ./vendor/k8s.io/sample-apiserver
  gcc -Os -static -o "$tools/pause" build/pause/linux/pause.c
  go test "${unoptimized[@]}" -vet=off -c -o "$tools/e2e.test" ./test/e2e
}

if [ ! -x "$tools/e2e.test" ]; then
  DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
    golang-1.19-go busybox-static bind9-dnsutils netcat-openbsd curl wget iproute2 >/dev/null
  # The patches apply only to fresh sources.
  rm -rf "$tree"
  (download; trim; modernize; compile)
fi
exec unshare --net python3 -B "$repository/tests/system/nodes/kubernetes_e2e.py" --tools "$tools" --tripod "$server" \
  --kubectl "$kubectl" --expected-failures "$repository/scripts/kubernetes-e2e.tsv" "$@"
