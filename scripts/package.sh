#!/bin/bash
# Builds static binaries with and without Kubernetes, and from them archives, OCI images, a Debian package, license
# notices and checksums. Needs dpkg-dev and Python. See docs/contributing.md#release.
#
#   scripts/package.sh [--out DIR] [--arch amd64|arm64] [--only tripod|tripod-store] [--compression 0-9] [--binary FILE]
#
# It compiles with the `dist` profile. The version names the commit, unless that is tagged as the release. --binary packages an
# existing binary instead, without images. The default directory is target/artifacts.
set -euo pipefail
umask 022
repository=$(dirname "$(dirname "$(realpath "$0")")")
out=$repository/target/artifacts given= level=6 architecture=$(dpkg --print-architecture) variants=(tripod tripod-store)
usage="usage: $0 [--out DIR] [--arch amd64|arm64] [--only tripod|tripod-store] [--compression 0-9] [--binary FILE]"

fail() { echo "package: $*" >&2; exit 1; }
need() { command -v "$1" >/dev/null || fail "$1 is missing; install $2"; }

while [ $# -gt 0 ]; do
  case $1:${2:-} in
    --out:?*) out=$2 ;;
    --arch:amd64 | --arch:arm64) architecture=$2 ;;
    --only:tripod | --only:tripod-store) variants=("$2") ;;
    --binary:?*) given=$2 variants=(tripod) ;;
    --compression:[0-9]) level=$2 ;;
    *) fail "invalid argument '$1 ${2:-}'; $usage" ;;
  esac
  shift 2
done
need dpkg-shlibdeps dpkg-dev
machine=x86_64 emulator=()
[ "$architecture" = amd64 ] || machine=aarch64
triple=$machine-unknown-linux-gnu
if [ $machine != "$(uname -m)" ]; then
  need $machine-linux-gnu-gcc "gcc-${machine/_/-}-linux-gnu"
  need qemu-$machine qemu-user
  [ -d "$(rustc --print target-libdir --target $triple)" ] || fail "Rust lacks $triple; run 'rustup target add $triple'"
  export "CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER=$machine-linux-gnu-gcc"
  emulator=(qemu-$machine)
fi

# Files get the time of the commit, so that packaging the same binary again gives the same checksums.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct 2>/dev/null || date +%s)}
build=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
if commit=$(git -C "$repository" rev-parse --short=8 HEAD 2>/dev/null); then
  dirty=$(git -C "$repository" diff --quiet HEAD || echo .dirty)
  # The time comes first, so that dpkg and 'tripod center status' can order builds.
  [ -z "$dirty" ] && [ -n "$(git -C "$repository" tag --points-at HEAD "v$build")" ] ||
    build+=+git$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).$commit$dirty
fi

work=$(mktemp -d) member=
trap '[ -z "$member" ] || kill "$member"; wait; rm -rf "$work"' EXIT
mkdir "$work/out"
"$repository/scripts/notices.py" $triple >"$work/out/NOTICES.txt"
run() { "${emulator[@]}" "$binary" "$@"; }

# Usage: compile VARIANT
compile() {
  local features=()
  [ "$1" = tripod ] || features=(--no-default-features --features cli)
  (cd "$repository" && TRIPOD_BUILD_VERSION=$build RUSTFLAGS="-C target-feature=+crt-static" \
    cargo build --locked --profile dist --bin tripod --target $triple --target-dir target "${features[@]}")
  install -m 755 "$repository/target/$triple/dist/tripod" "$work/$1"
}

# Writes and reads a key over TLS. A static binary must also resolve names without the C library's plugins.
smoke_test() {
  local client peer
  read -r client peer < <(python3 -c 'import socket; print(*[s.getsockname()[1] for s in [socket.create_server(("127.0.0.1", 0)) for _ in "ab"]])')
  "${emulator[@]}" "$binary" serve --data-dir "$work/data" --auto-tls --listen-client-urls "https://127.0.0.1:$client" \
    --advertise-client-urls "https://localhost:$client" --listen-peer-urls "http://127.0.0.1:$peer" >"$work/log" 2>&1 &
  member=$!
  local ctl=(run ctl --endpoints "https://localhost:$client" --insecure-skip-tls-verify --command-timeout 60s)
  "${ctl[@]}" put key value >/dev/null && [ "$("${ctl[@]}" get key --print-value-only)" = value ] ||
    fail "the smoke test has failed: $(tail "$work/log")"
  kill $member && wait $member
  member=
  rm -r "$work/data"
}

# Installs the files under the prefix $1. zsh searches a different directory, $2, under each prefix.
stage() {
  install -D -m 755 "$binary" "$1/bin/tripod"
  install -D -m 644 -t "$1/lib/systemd/system" "$repository"/scripts/package/*.service
  install -D -m 644 -t "$1/share/doc/tripod" "$repository"/{LICENSE*,README.md,CHANGELOG.md} "$work/out/NOTICES.txt"
  mkdir -p "$1"/share/{bash-completion/completions,zsh/"$2",fish/vendor_completions.d}
  run completion bash > "$1/share/bash-completion/completions/tripod"
  run completion zsh > "$1/share/zsh/$2/_tripod"
  run completion fish > "$1/share/fish/vendor_completions.d/tripod.fish"
}

debian_package() {
  # dpkg sorts a prerelease before its release only if a tilde introduces it.
  deb_version=$(echo "$version" | tr - '~')
  deb=tripod_${deb_version}_$architecture.deb root=$work/debian/tripod
  echo "package: building $deb" >&2
  stage "$root/usr" vendor-completions
  cat "$repository"/LICENSE{,-MIT,-APACHE} > "$root/usr/share/doc/tripod/copyright"
  install -D -m 755 -t "$root/DEBIAN" "$repository"/scripts/package/{postinst,prerm,postrm}
  (cd "$root" && find usr -type f | sort | xargs md5sum > DEBIAN/md5sums)
  touch "$work/debian/control"   # dpkg-shlibdeps requires one
  # A static binary needs no library.
  depends=$([ -z "$given" ] || { cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/tripod"; })
  # Only nodes need the suggested packages, and installing containerd starts it.
  cat > "$root/DEBIAN/control" <<END
Package: tripod
Version: $deb_version
Architecture: $architecture
Maintainer: ${DEBFULLNAME:-Tripod maintainers} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk --apparent-size "$root/usr" | cut -f1)
Recommends: ca-certificates${depends:+
Depends: ${depends#shlibs:Depends=}}
Suggests: containerd, containernetworking-plugins, nftables, runc
Section: database
Priority: optional
Description: etcd-compatible key-value store with a Kubernetes control plane
 One binary for the store's members, the node agent and the command-line tools.
 Installing the package starts no service, and upgrading it restarts those that
 run. Removing it stops them, and keeps the data.
END
  compression=(-Zxz -z"$level")
  [ "$level" != 0 ] || compression=(-Znone)
  dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$work/out/$deb" >/dev/null
}

for variant in "${variants[@]}"; do
  [ -n "$given" ] || compile "$variant"
  binary=$(realpath "${given:-$work/$variant}")
  [ -f "$binary" ] && [ -x "$binary" ] || fail "$binary is not an executable file"
  read -r program version _ < <(run --version) || true
  [ "${program:-}" = tripod ] || fail "$binary is not a Tripod binary for $architecture"
  smoke_test
  name=$variant-$version-linux-$machine
  echo "package: building $name.tar.gz" >&2
  stage "$work/$name" site-functions
  [ "$variant" = tripod ] || rm "$work/$name/lib/systemd/system/tripod-node.service"
  tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
    gzip -n -$((level > 0 ? level : 1)) > "$work/out/$name.tar.gz"
  # A tag cannot have a plus sign.
  [ -n "$given" ] || NOTICES=$work/out/NOTICES.txt "$repository/scripts/image.sh" "$binary" "$work/out/$name.oci.tar" "localhost/$variant:${version/+/_}"
  [ "$variant" != tripod ] || debian_package
done

mkdir -p "$out"
mv "$work/out"/* "$out/"
cd "$out"
shopt -s nullglob
sha256sum tripod-*.tar tripod-*.tar.gz tripod_*.deb NOTICES.txt | tee SHA256SUMS
