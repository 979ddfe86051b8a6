#!/bin/bash
# Builds a release archive, a Debian package and their checksums. Needs dpkg-dev.
#
#   scripts/package.sh [--out DIR] [--binary FILE] [--compression 0-9]
#
# Without --binary, it compiles with the `dist` profile, and the version names the commit. The default directory is target/package.
set -euo pipefail
umask 022
repository=$(dirname "$(dirname "$(realpath "$0")")")
out=$repository/target/package binary= level=6

fail() { echo "package: $*" >&2; exit 1; }

while [ $# -gt 0 ]; do
  case $1:${2:+set} in
    --out:set) out=$2 ;;
    --binary:set) binary=$2 ;;
    --compression:set) level=$2 ;;
    *) fail "invalid argument '$1'; usage: $0 [--out DIR] [--binary FILE] [--compression 0-9]" ;;
  esac
  shift 2
done
[[ $level == [0-9] ]] || fail "invalid --compression '$level': expected 0 to 9"
command -v dpkg-shlibdeps >/dev/null || fail "dpkg-shlibdeps is missing; install dpkg-dev"

# Files get the time of the commit, so that packaging the same binary again gives the same checksums.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct 2>/dev/null || date +%s)}

if [ -z "$binary" ]; then
  build=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
  if commit=$(git -C "$repository" rev-parse --short=8 HEAD 2>/dev/null); then
    # The time comes first, so that dpkg and 'tripod center status' can order builds.
    build+=+git$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).$commit
    git -C "$repository" diff --quiet HEAD || build+=.dirty
  fi
  (cd "$repository" && TRIPOD_BUILD_VERSION=$build cargo build --locked --profile dist --bin tripod --target-dir target)
  binary=$repository/target/dist/tripod
fi
[ -f "$binary" ] && [ -x "$binary" ] || fail "$binary is not an executable file"
binary=$(realpath "$binary")
read -r program version _ < <("$binary" --version) || true
[ "${program:-}" = tripod ] || fail "$binary is not a Tripod binary for this machine"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Installs the files under the prefix $1. zsh searches a different directory, $2, under each prefix.
stage() {
  install -D -m 755 "$binary" "$1/bin/tripod"
  install -D -m 644 -t "$1/lib/systemd/system" "$repository"/scripts/package/*.service
  install -D -m 644 -t "$1/share/doc/tripod" "$repository"/{LICENSE*,README.md,CHANGELOG.md}
  mkdir -p "$1"/share/{bash-completion/completions,zsh/"$2",fish/vendor_completions.d}
  "$binary" completion bash > "$1/share/bash-completion/completions/tripod"
  "$binary" completion zsh > "$1/share/zsh/$2/_tripod"
  "$binary" completion fish > "$1/share/fish/vendor_completions.d/tripod.fish"
}

name=tripod-$version-linux-$(uname -m)
echo "package: building $name.tar.gz" >&2
stage "$work/$name" site-functions
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
  gzip -n -$((level > 0 ? level : 1)) > "$work/$name.tar.gz"

# dpkg sorts a prerelease before its release only if a tilde introduces it.
deb_version=$(echo "$version" | tr - '~') architecture=$(dpkg --print-architecture)
deb=tripod_${deb_version}_$architecture.deb root=$work/debian/tripod
echo "package: building $deb" >&2
stage "$root/usr" vendor-completions
cat "$repository"/LICENSE{,-MIT,-APACHE} > "$root/usr/share/doc/tripod/copyright"
install -D -m 755 -t "$root/DEBIAN" "$repository"/scripts/package/{postinst,prerm,postrm}
(cd "$root" && find usr -type f | sort | xargs md5sum > DEBIAN/md5sums)
touch "$work/debian/control"   # dpkg-shlibdeps requires one
depends=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/tripod")
# Only nodes need the suggested packages, and installing containerd starts it.
cat > "$root/DEBIAN/control" <<END
Package: tripod
Version: $deb_version
Architecture: $architecture
Maintainer: ${DEBFULLNAME:-Tripod maintainers} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk --apparent-size "$root/usr" | cut -f1)
Depends: ${depends#shlibs:Depends=}
Recommends: ca-certificates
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
dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$work/$deb" >/dev/null

mkdir -p "$out"
mv "$work/$name.tar.gz" "$work/$deb" "$out/"
cd "$out"
sha256sum "$name.tar.gz" "$deb" | tee SHA256SUMS
