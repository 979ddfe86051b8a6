#!/bin/bash
# Unpacks etcd and its tools from a Debian suite into target/etcd-SUITE, and prints the path of the server.
#
#   scripts/install-debian-etcd.sh [SUITE]      default: sid, which has Debian's newest version
#
# apt downloads the package from the configured mirror and verifies it against the suite's signed index. Nothing is
# installed, and apt's own configuration and lists stay unchanged. To update, delete the directory.
set -euo pipefail
cd "$(dirname "$0")/.."
suite=${1:-sid}
dir=$PWD/target/etcd-$suite
fail() { echo "install-debian-etcd: $*" >&2; exit 1; }

if [ ! -x "$dir/usr/bin/etcdutl" ]; then
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sort -u | sed -n 1p)
  [ -n "$mirror" ] || fail "apt knows no Debian mirror; run apt-get update"
  mkdir -p target
  work=$(mktemp -d -p "$PWD/target")
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  mkdir -p lists/partial none
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] $mirror $suite main" >sources.list
  options=(-qq -o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/none"
    -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=/dev/null" -o "Dir::Cache=$work"
    -o "APT::Sandbox::User=$(id -un)" -o APT::Update::Error-Mode=any)
  echo "install-debian-etcd: downloading etcd of $suite" >&2
  apt-get "${options[@]}" update >&2 ||
    fail "cannot fetch the index of $suite; if its key is unknown, upgrade debian-archive-keyring"
  apt-get "${options[@]}" download etcd-server etcd-client >&2
  for package in etcd-*.deb; do dpkg-deb -x "$package" root; done
  root/usr/bin/etcd --version >&2 ||
    fail "etcd of $suite does not run here (it needs $(dpkg-deb -f etcd-server_*.deb Depends)); pass an older suite"
  rm -rf "$dir"
  mv root "$dir"
fi
echo "$dir/usr/bin/etcd"
