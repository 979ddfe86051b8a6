#!/bin/bash
# Packs a binary into an OCI image archive, without a base image or a container engine.
#
#   scripts/image.sh BINARY OUTPUT.tar [TAG]      default tag: localhost/tripod:VERSION
#
# The same inputs give the same archive. SOURCE_DATE_EPOCH sets its timestamps (default: 0), and NOTICES may name a
# file to include next to the licenses. A dynamically linked binary gets its libraries from this machine.
set -euo pipefail
[ $# -ge 2 ] && [ $# -le 3 ] || { sed -n '2,7p' "$0" >&2; exit 2; }
fail() { echo "cannot build an image of $binary: $1" >&2; exit 1; }
binary=$1 output=$2 repository=$(dirname "$0")/.. epoch=${SOURCE_DATE_EPOCH:-0}
# Not from the binary, which may be for another architecture.
version=$(sed -n '/^version = "/{s/.*"\(.*\)"/\1/p;q}' "$repository/Cargo.toml")
tag=${3:-localhost/tripod:$version}
[[ $tag =~ ^[a-z0-9][a-z0-9.:/_-]*:[A-Za-z0-9_][A-Za-z0-9._-]*$ ]] || fail "the tag $tag is not NAME:TAG"
# The magic number, and e_machine at offset 18.
case $(od -An -v -tx1 -N20 -w20 "$binary" | tr -d ' ') in
  7f454c46*3e00) architecture=amd64 ;;
  7f454c46*b700) architecture=arm64 ;;
  *) fail "it is not an ELF file for x86-64 or AArch64" ;;
esac
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
root=$work/root blobs=$work/image/blobs/sha256 docs=$work/root/usr/share/doc/tripod
mkdir -p "$blobs" "$docs" "$root/var/lib/tripod"

install -D "$binary" "$root/usr/bin/tripod"
for name in etcd etcdctl etcdutl; do ln -s tripod "$root/usr/bin/$name"; done
install -m 644 "$repository"/LICENSE* ${NOTICES:+"$NOTICES"} "$docs"
headers=$(LC_ALL=C readelf --program-headers "$binary")
if [[ $headers == *INTERP* ]]; then
  libraries=$(LC_ALL=C ldd "$binary") && [[ $libraries != *"not found"* ]] ||
    fail "this machine lacks its libraries; link it statically"
  for library in $(grep -o '/[^ ]*' <<<"$libraries"); do install -D "$library" "$root$library"; done
fi

pack() { LC_ALL=C tar --format=gnu --sort=name --mtime="@$epoch" --numeric-owner --owner=0 --group=0 --mode=a-s "$@"; }
sha256() { sha256sum "$1" | cut -c -64; }
# Stores standard input, and prints the fields of its descriptor.
blob() { # MEDIA_TYPE
  cat >"$work/blob.$1"
  local digest
  digest=$(sha256 "$work/blob.$1")
  mv "$work/blob.$1" "$blobs/$digest"
  echo "\"mediaType\":\"application/vnd.oci.image.$1\",\"digest\":\"sha256:$digest\",\"size\":$(stat -c %s "$blobs/$digest")"
}
shopt -s inherit_errexit
# The working directory is the only one that the user can write to.
pack -C "$root" --exclude=./var/lib/tripod -cf "$work/layer.tar" .
pack -C "$root" --owner=65532 --group=65532 -rf "$work/layer.tar" ./var/lib/tripod
# The layer is not compressed, because the result would depend on the version of gzip.
layer=$(blob layer.v1.tar <"$work/layer.tar")
config=$(blob config.v1+json <<END
{"created":"$(date -u -d "@$epoch" +%FT%TZ)","architecture":"$architecture","os":"linux",
"config":{"User":"65532:65532","Env":["PATH=/usr/bin"],"Entrypoint":["/usr/bin/tripod"],"Cmd":["--help"],
"WorkingDir":"/var/lib/tripod","ExposedPorts":{"2379/tcp":{},"2380/tcp":{}},
"Labels":{"org.opencontainers.image.title":"tripod","org.opencontainers.image.version":"$version"}},
"rootfs":{"type":"layers","diff_ids":["sha256:$(sha256 "$work/layer.tar")"]}}
END
)
manifest=$(blob manifest.v1+json <<END
{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{$config},"layers":[{$layer}]}
END
)
cat >"$work/image/index.json" <<END
{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[{$manifest,
"platform":{"architecture":"$architecture","os":"linux"},
"annotations":{"io.containerd.image.name":"$tag","org.opencontainers.image.ref.name":"$tag"}}]}
END
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/image/oci-layout"
pack -C "$work/image" -cf "$output" blobs index.json oci-layout
